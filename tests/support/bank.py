"""An application with transactions, a compacted topic and a group, and its ledger."""

from collections import Counter
from typing import NamedTuple

from cursus.client.sync import Client, Consumer, Producer


class Ledger(NamedTuple):
    """What the broker had acknowledged at the end of a day."""

    transfers: list[str]
    balances: Counter[str]
    #: The transfers that the group "audit" has not read.
    unread: list[str]


class Bank:
    """Writes to the broker of an ``operator_site.Site``, which is stopped between the days."""

    def __init__(self, site):
        self._site, self._address = site, site.environment["CURSUS_BROKER"]
        self._transfers, self._balances = [], Counter()
        site.create("transfers")
        site.create("balances", cleanup_policy="compact")

    def pass_day(self) -> Ledger:
        self._site.run("systemctl start cursus")
        with Client(self._address) as client, Producer(client) as producer:
            self._transfer(client, producer, 4)
            self._site.run("cursus consume transfers --group audit --commit --until end")
            self._transfer(client, producer, 2)
        self._site.run("systemctl stop cursus")
        with self._site.storage() as storage:
            storage.partition("balances", 0).roll()
            storage.compact("balances", 0)
        assert any(self._site.logs.glob("balances/*.compacted-*"))
        return Ledger(self._transfers.copy(), self._balances.copy(), self._transfers[-2:])

    def _transfer(self, client, producer, count):
        for _ in range(count):
            amount = len(self._transfers) + 1
            payer, payee = "abc"[amount % 3], "bca"[amount % 3]
            self._transfers.append(f"{payer}-{payee}-{amount}")
            self._balances.update({payer: -amount, payee: amount})
            with client.transaction("teller") as transaction:
                transaction.put("transfers", self._transfers[-1])
            for account in (payer, payee):
                producer.put("balances", str(self._balances[account]), key=account)

    def check(self, ledger: Ledger):
        """Compare the running broker with a ledger."""
        assert self._site.read("transfers") == ledger.transfers
        assert self._site.read("transfers", "audit") == ledger.unread
        with Client(self._address) as client, Consumer(client, "balances", until="end") as records:
            assert {it.key.decode(): int(it.value) for it in records} == dict(ledger.balances)
