"""A small application that uses every part of the client, with asyncio and without.

An order is a plain record, an invoice in a transaction, and an event. A member of the group
``mail`` reads the invoices, and notes each in a file. Orders wait in the producer until the host
stops, so only an orderly end stores them.
"""

import asyncio
import os
import threading

from cursus import client as aio
from cursus.client import sync
from cursus.wire.tls import client_context

ADDRESS = os.environ["SHOP_BROKER"]
TLS = client_context(os.environ["SHOP_CA"]) if os.environ["SHOP_CA"] else False
LINGER = 3600


def note(invoice):
    with open(os.environ["SHOP_MAIL"], "ab") as mail:
        mail.write(invoice.value + b"\n")


class Shop:
    def __init__(self):
        self.client = sync.Client(ADDRESS, tls=TLS)
        self.reader = sync.Client(ADDRESS, tls=TLS)
        self.producer = sync.Producer(self.client, linger=LINGER)
        self.events = sync.EventStore(self.client, "accounts")
        self.invoices = sync.Consumer(self.reader, "invoices", group="mail")
        self.invoices.start()
        threading.Thread(target=self.mail, daemon=True).start()

    def mail(self):
        for invoice in self.invoices:
            note(invoice)

    def order(self, number):
        self.producer.put("orders", number, key=number)
        with self.client.transaction(f"invoice-{number}") as transaction:
            transaction.put("invoices", number)
        self.events.append(f"account-{number}", number, version=1, event_type="Ordered")

    def close(self):
        self.producer.flush()
        self.reader.close()
        self.client.close()


class AsyncShop:
    def __init__(self):
        self.client = aio.Client(ADDRESS, tls=TLS)
        self.producer = aio.Producer(self.client, linger=LINGER)
        self.events = aio.EventStore(self.client, "accounts")
        self.invoices = aio.Consumer(self.client, "invoices", group="mail")
        self.mailing = asyncio.create_task(self.mail())

    async def mail(self):
        await self.invoices.start()
        async for invoice in self.invoices:
            note(invoice)

    async def order(self, number):
        await self.producer.put("orders", number, key=number)
        async with self.client.transaction(f"invoice-{number}") as transaction:
            await transaction.put("invoices", number)
        await self.events.append(f"account-{number}", number, version=1, event_type="Ordered")

    async def close(self):
        await self.client.close()
        await self.mailing
