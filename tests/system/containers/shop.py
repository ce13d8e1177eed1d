"""The application. It runs inside a host, and prints what it has received as JSON."""

import json
import os
import sys
from itertools import islice

from cursus.client.sync import Client, Consumer, Producer


def begin(client):
    client.create_topic("orders", partitions=1)
    client.create_topic("invoices", partitions=1)


def order(client, first, end):
    with Producer(client) as producer:
        for number in range(first, end):
            producer.put("orders", f"order {number:04} {'x' * 100}")
    with client.transaction("till") as transaction:
        transaction.put("invoices", f"orders {first} to {end}")


def bill(client, most):
    with Consumer(client, "orders", group="billing", until="end") as records:
        billed = [record.value.decode() for record in islice(records, most)]
        records.commit()
    return billed


def read(client):
    found = {}
    for topic in ("orders", "invoices"):
        with Consumer(client, topic, until="end") as records:
            found[topic] = [record.value.decode() for record in records]
    return found


if __name__ == "__main__":
    with Client(os.environ["CURSUS_BROKER"]) as connected:
        calls = json.loads(sys.argv[1])
        print(json.dumps([globals()[name](connected, *words) for name, *words in calls]))
