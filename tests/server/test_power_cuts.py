"""A broker comes back by itself from the states that power cuts left on a real ext4."""

import lzma
import re
from collections import defaultdict
from urllib.request import ProxyHandler, build_opener

import pytest
from support.fixture_cases import ROOT

from cursus.client.sync import Client, Consumer, EventStore
from inspect_db import fixtures
from inspect_db.fixtures.runner import check

FOLDERS = [case.folder for case in fixtures.find(ROOT / "power-cuts")]


def read_ledger(folder):
    ledger = defaultdict(list)
    with lzma.open(folder / "acknowledged.txt.xz", "rt") as lines:
        for kind, *words in map(str.split, lines):
            ledger[kind].append(tuple(int(it) if it.isdigit() else it for it in words))
    return dict(ledger)


def read_numbers(client, topic, padding):
    """Return the partition, offset and number of each record. Its padding must be intact."""
    with Consumer(client, topic, until="end") as records:
        return [
            (it.partition, it.offset, int(it.value.removesuffix(b":" + b"x" * padding)))
            for it in records
        ]


@pytest.mark.slow
@pytest.mark.parametrize("folder", FOLDERS, ids=lambda it: it.name)
def test_the_inspector_says_what_the_case_says(folder):
    assert not check(folder).differences


@pytest.mark.slow
@pytest.mark.parametrize(
    "folder",
    [pytest.param(it, id=it.name, marks=pytest.mark.cursus_broker(case=str(it))) for it in FOLDERS],
)
def test_the_broker_serves_all_that_it_had_acknowledged(cursus_broker, folder):
    ledger = read_ledger(folder)
    with Client(cursus_broker.address) as client:
        orders = read_numbers(client, "orders", 900)
        assert set(ledger["order"]) <= set(orders)
        assert len({n for *_, n in orders}) == len(orders)
        left, right = ([n for *_, n in read_numbers(client, it, 9)] for it in ("left", "right"))
        assert left == right == sorted(set(left))
        assert {n for (n,) in ledger["transaction"]} <= set(left)
        state = {n % 7: n for *_, n in read_numbers(client, "state", 20_000)}
        assert all(state[key] >= n for key, n in ledger["state"])
        for group, partition, offset in ledger["commit"]:
            assert client.committed(group, "orders", partition) >= offset
        for key, version in dict(ledger["event"]).items():
            assert len(EventStore(client, "carts").read(key).events) >= version
    with build_opener(ProxyHandler({})).open(cursus_broker.metrics_url) as response:
        assert not re.search(rb"(?m)^cursus_startup_loss_findings\S* [1-9]", response.read())
    assert "no action is needed" in cursus_broker.log
