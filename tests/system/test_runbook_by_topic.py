"""Follow "Bring urgent topics back first" of the rare repairs, and show each of its conditions.

The shop writes each order and its payment in one transaction, and then a mail. All three have the
number of the order as their value, so the ledger is a range of numbers.
"""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.running_applications import bare_member
from support.warm_commands import warm_commands

from cursus import layout
from cursus.client import NotFound, PermissionDenied
from cursus.client.sync import Client, Consumer, Producer
from cursus.restore.commits import commit_offsets

PAGE = Path(__file__).resolve().parents[2] / "docs" / "rare-repairs.md"
TOPICS = ("payments", "orders", "order-mails")
ONLY_SHOP = {"auth_policy": "acl", "read_acl": ["shop"], "write_acl": ["shop"]}


def take_orders(client, numbers):
    for number in map(str, numbers):
        with client.transaction("till") as transaction:
            transaction.put("orders", number)
            transaction.put("payments", number)
        send(client, "order-mails", number)


def send(client, topic, value):
    with Producer(client) as producer:
        producer.put(topic, value)


def read(client, topic, group=None):
    if group == "audit":
        return read_on_pattern(client, topic, group)
    with Consumer(client, topic, group=group, until="end") as consumer:
        return [int(record.value) for record in consumer]


def read_on_pattern(client, topic, group):
    """Read and commit as another library would, because a consumer refuses such a group."""
    with Consumer(client, topic, start=client.committed(group, topic, 0), until="end") as consumer:
        numbers = [int(record.value) for record in consumer]
    offsets = {0: client.offsets(topic)[0].latest}
    client.portal.call(commit_offsets(client.inner, group, topic, offsets))
    return numbers


def run_shop(client):
    """Take the orders 0 to 5. `audit` reads two of them, and the other groups four."""
    for topic in TOPICS:
        client.create_topic(topic, partitions=1, **ONLY_SHOP)
    client.register_group("audit", "order*", partition_count=1)
    take_orders(client, [0, 1])
    assert read(client, "orders", "audit") == read(client, "order-mails", "audit") == [0, 1]
    with pytest.raises(KeyError), client.transaction("till") as aborted:  # noqa: PT012
        aborted.put("orders", "-1")
        aborted.put("payments", "-1")
        raise KeyError
    take_orders(client, [2, 3])
    assert read(client, "orders", "packing") == read(client, "payments", "billing") == [0, 1, 2, 3]
    take_orders(client, [4, 5])


@pytest.mark.slow
def test_an_urgent_topic_is_in_use_while_the_others_are_restored(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(warm_commands()), prepend=":")
    section = PAGE.read_text().partition("# Bring urgent topics back first\n")[2]
    empty, salvage_first, restore_first, reset_first, salvage_rest, restore_rest, reset_rest = (
        re.findall(r"^    (\S.*?)(?: &&)?$", section.partition("\n#")[0], re.MULTILINE)
    )
    broker = BrokerProcess(tmp_path / "log", enable_sasl=True, sasl_users="shop:key:*,ops:key:*")

    def run(command, code=0, principal="ops"):
        paths = {"dir": "log", "old": "old", "work": ".", "CURSUS_BROKER": broker.address}
        env = os.environ | paths | {"CURSUS_PRINCIPAL": principal, "CURSUS_TOKEN": "key"}
        done = subprocess.run(
            ["sh", "-c", f"{command} 2>&1"], env=env, cwd=tmp_path, capture_output=True, check=False
        )
        assert done.returncode == code, done.stdout.decode()
        return done.stdout.decode()

    def log_in(principal):
        return Client(broker.address, principal=principal, token="key")

    with broker:
        with log_in("shop") as shop:
            run_shop(shop)
        broker.kill(signal.SIGTERM)
    # Destroy the first mail, so that the others get new offsets.
    with open(tmp_path / "log" / "order-mails" / layout.segment_log(0, 0), "r+b") as segment:
        segment.write(bytes(40))

    assert str(tmp_path / "old") in run(empty).partition("empty.")[0]
    with broker, log_in("shop") as shop, log_in("ops") as ops:
        run(salvage_first)
        run(restore_first)
        assert "needs access" in run(reset_first, 1)
        run(reset_first, principal="shop")
        send(shop, "orders", "6")
        assert read(shop, "orders", "packing") == [4, 5, 6]
        with pytest.raises(NotFound):  # the other half of each transaction
            read(shop, "payments")

        run(salvage_rest, 3)
        assert "holds other records" in run("cursus restore rest --execute", 1)
        assert "group default-group on payments" in run(restore_rest, 3)
        with bare_member(shop, "orders", "audit"):
            assert "the group has members" in run(reset_rest, 1, "shop")
        run(reset_rest, principal="shop")

        take_orders(shop, [7])
        ledger = {
            ("orders", None): [0, 1, 2, 3, 4, 5, 6, 7],
            ("payments", None): [0, 1, 2, 3, 4, 5, 7],
            ("order-mails", None): [1, 2, 3, 4, 5, 7],
            ("orders", "packing"): [7],
            ("payments", "billing"): [4, 5, 7],
            ("orders", "audit"): [2, 3, 4, 5, 6, 7],
            ("order-mails", "audit"): [2, 3, 4, 5, 7],
        }
        assert {reader: read(shop, *reader) for reader in ledger} == ledger
        for topic in TOPICS:
            with pytest.raises(PermissionDenied):
                read(ops, topic)
