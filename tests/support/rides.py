"""A small taxi application whose log directory the incident and salvage tests damage.

It publishes rides, and bills each of them in a transaction. The other helpers damage the directory,
extract parts of the verdict's JSON, and run its recovery steps.
"""

import os
import shutil
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.metadata.journal import Message, StagedOffset, StagedRecord
from cursus.formats.record import Record
from inspect_db import sources
from inspect_db.incident import verdict
from inspect_db.salvage import DirectorySalvage
from support.warm_commands import warm_commands

FIRST, SECOND, ACTIVE = (f"rides/{layout.segment_log(0, base)}" for base in (0, 10, 20))
ONE_COMMAND = ["systemctl stop", "cursus repair", "systemctl start"]
PAYMENTS, CARTS = (f"{topic}/{layout.segment_log(0, 0)}" for topic in ("payments", "carts"))


def bill(storage, ride):
    """One transaction: a payment, its marker, and the offset after the ride."""
    epoch, now = storage.next_transaction_epoch("bill"), this_machine().moment()
    message = Message(producer_id="txn-bill", epoch=epoch, sequence=1, payload=f"pay-{ride}")
    state = {"id": "bill", "producer": "txn-bill", "epoch": epoch}
    state |= {"created_at": now, "updated_at": now}
    state["messages"] = [StagedRecord("payments", 0, message)]
    state["offsets"] = [StagedOffset("rides", "billing", "m", 1, 0, ride + 1, 1)]
    for number, name in enumerate(("open", "committing"), 1):
        storage.journal_append(state | {"state": name, "revision": 3 * epoch + number})
    storage.finish_transaction("bill")


def work(storage, start, stop):
    """Publish the rides from ``start`` up to ``stop``, and bill half as many."""
    for ride in range(start, stop):
        if ride in {10, 20}:
            storage.partition("rides", 0).roll()
        storage.publish("rides", 0, [Record(payload=b"ride-%d" % ride)])
    for ride in range(start // 2, stop // 2):
        bill(storage, ride)
    storage.commit_offsets("notify", "rides", {0: stop // 2 - 2})


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    """``old`` has 20 rides and ``new`` 30. Half are paid, and notify is two rides behind that."""
    root = tmp_path_factory.mktemp("history")
    with BlockingRuntime.start(str(root / "new")) as runtime:
        storage = runtime.storage
        for topic in ("rides", "payments"):
            storage.create_topic(topic, {"partitions": 1})
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for group in ("billing", "notify"):
            storage.register_group(group, "rides", 1)
        for number in range(10):
            key, version = (b"a", b"b")[number % 2], number // 2 + 1
            event = Record(key=key, payload=b"e", event_type=b"E", aggregate_version=version)
            storage.append_event("carts", 0, event)
        time.sleep(0.025)  # only a manifest that is older by a tick proves the epoch of a commit
        work(storage, 0, 20)
    copy(root / "new", root / "old")
    with BlockingRuntime.start(str(root / "new")) as runtime:
        work(runtime.storage, 20, 30)
    return root


@pytest.fixture
def logs(history, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return copy(history / "new", tmp_path / "it's here")


def copy(source, target):
    subprocess.run(["cp", "-aT", source, target], check=True)  # keeps the holes of indexes
    return target


def swap(logs, history, part):
    """Replace the subdirectory ``part`` of ``logs`` with its older version."""
    shutil.rmtree(logs / part)
    copy(history / "old" / part, logs / part)


def expire(logs, segment):
    """Let retention remove the oldest segment, under a limit that is then lifted again."""
    os.utime(logs / segment, (time.time() - 2 * 86_400,) * 2)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("rides", {"retention_hours": 24})
        assert len(runtime.storage.retain("rides", 0).removed) == 1
        runtime.storage.alter_topic("rides", {"retention_hours": 0})


def zero(path, first, last):
    """Overwrite the records from ``first`` to ``last`` of a segment, by their place in it."""
    data, starts = bytearray(path.read_bytes()), [0]
    while starts[-1] < len(data):
        starts.append(starts[-1] + 4 + int.from_bytes(data[starts[-1] : starts[-1] + 4]))
    # The length field stays, so that the record before it is not doubtful.
    data[starts[first] + 4 : starts[last + 1]] = bytes(starts[last + 1] - starts[first] - 4)
    path.write_bytes(data)


def verdict_document(logs, *copies):
    """Return the verdict's JSON for ``logs``, with ``copies`` as the backups."""
    with sources.open_source(str(logs)) as source:
        found = verdict.check_and_assess(source, fill_from=list(map(str, copies)))
    return verdict.verdict_json(found)


def kinds(document):
    return [item["kind"] for item in document["incidents"]]


def figures(document):
    """Map the subject and measure of each impact row to its precision and record count."""
    return {
        (row["aggregate"] or row["group"] or row["topic"], row["measure"]): (
            row["precision"],
            row["records"],
        )
        for row in document["impact"]
    }


def list_programs(document):
    """Return the first two words of the command of each step that has one."""
    commands = filter(None, (step["command"] for step in document["way_out"]))
    return [" ".join(command.split()[:2]) for command in commands]


def follow(document):
    """Run the commands of the steps, except those for ``systemctl``. Accept any listed loss."""
    path = f"{warm_commands()}:{os.environ['PATH']}"
    for command in filter(None, (step["command"] for step in document["way_out"])):
        if not command.startswith("systemctl"):
            assert "localhost:9000" not in command, "this is not a broker of the test"
            command = accept_loss(command)
            subprocess.run(["sh", "-c", command], check=True, env=os.environ | {"PATH": path})


def accept_loss(command):
    """Return a step's command as an operator runs it who accepts what a repair would lose."""
    return f"{command} --accept-loss" if command.startswith("cursus repair") else command


def translating():
    """Let recoveries in this process renumber the records, as those before 0.34.0 did."""
    return patch.object(DirectorySalvage, "keeps_offsets", False)


def files(root):
    found = (path for path in Path(root).rglob("*") if path.is_file() and path.suffix != ".index")
    return {path.relative_to(root): path.read_bytes() for path in found}
