"""A log has lost its end, and a broker may have given the lost offsets to new records."""

import json
import time
from types import SimpleNamespace

import pytest
from support.rides import ACTIVE, SECOND, bill, copy, history, logs, swap, verdict_document  # noqa: F401

from campaigns.incidents.days import Days
from campaigns.incidents.recovery import Operator
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.formats.recovery import replace_record
from inspect_db.cli.program import run

WARNING = 'Groups had read beyond the end of "rides". If producers may have written to it'
LATE = [b"late-0", b"late-1", b"late-2"]


@pytest.fixture
def outrun(logs, history):  # noqa: F811
    """Billing has read 25 of 30 rides. Then ``parts`` go back to the time of 20 rides."""

    def directory(*parts, late=()):
        with BlockingRuntime.start(str(logs)) as runtime:
            for ride in range(15, 25):
                bill(runtime.storage, ride)
            runtime.storage.register_group("audit", "payments", 1)
            runtime.storage.commit_offsets("audit", "payments", {0: 4})
        for part in parts:
            swap(logs, history, part)
        if late:
            time.sleep(0.05)  # the verdict takes file times within 20 ms for the same moment
            with BlockingRuntime.start(str(logs)) as runtime:
                runtime.storage.publish("rides", 0, [Record(payload=value) for value in late])
        return logs

    return directory


def operator_of(directory):
    (work := directory.with_name("work")).mkdir()
    scenario = SimpleNamespace(
        files={},
        interruption=(None, False, 0),
        older=SimpleNamespace(records=()),
        expired_unseen=frozenset(),
        days=Days(),
        named=(),
        full=False,
        forbidden=None,
    )
    operator = Operator(work, scenario)
    copy(directory, operator.logs)  # with the times, which prove the offsets
    return operator


def owners(steps):
    (step,) = (step for step in steps if step["owner"])
    return step


def rides(first, stop):
    return [b"ride-%d" % ride for ride in range(first, stop)]


KEPT, RECOVERED = ("rides", layout.INTERNAL_TOPIC), ("rides",)


@pytest.mark.parametrize(
    ("parts", "late", "unread"),
    [
        pytest.param(KEPT, [], [], marks=pytest.mark.full_size),
        pytest.param(RECOVERED, [], [], marks=pytest.mark.full_size),
        (KEPT, LATE, rides(10, 20) + LATE),
        (RECOVERED, LATE, rides(0, 20) + LATE),
    ],
)
def test_an_owner_who_heeds_the_warning_skips_no_record(outrun, parts, late, unread):
    operator = operator_of(outrun(*parts, late=late))
    steps = json.loads(operator.verdict())["way_out"]
    step = owners(steps)
    assert WARNING in step["text"]
    try:
        for command in filter(None, (it["command"] for it in steps[: steps.index(step)])):
            operator.run(command)
        if late and "remove the topic's lines from the file" in step["text"]:
            operator.run("sed -i '/\"rides\"/d' logs-recovered-salvage/positions.json")
        if not (late and "leave out the topic's resets" in step["text"]):
            operator.run(step["command"])
        printed = operator.run("cursus consume rides --group billing --until end")
        first = operator.run("cursus consume payments --group audit --count 1")
    finally:
        operator.run("systemctl stop cursus")
    assert printed.encode().splitlines() == unread
    # Audit had read two payments and their markers, unless its commit went back in time too.
    assert first == ("pay-0\n" if parts == KEPT else "pay-2\n")


@pytest.mark.full_size
def test_recover_and_restore_have_the_warning_too(outrun):
    operator = operator_of(outrun("rides", late=LATE))
    printed = operator.run("inspect-db recover logs -o new --allow-missing")
    assert WARNING in " ".join(printed.split())  # each sentence has its own line
    try:
        operator.run("mv logs old && systemctl start cursus")
        assert WARNING in operator.run("cursus restore new-salvage --execute 2>&1", (0, 3))
    finally:
        operator.run("systemctl stop cursus")


def test_the_warning_outlasts_an_interrupted_replacement(outrun, tmp_path):
    directory, new = outrun("rides", late=LATE), tmp_path / "new"
    assert run(["recover", str(directory), "-o", str(new), "--allow-missing"]) == 0
    record = replace_record.ReplaceRecord(
        "log_dir", str(directory), str(tmp_path / "archive"), str(new)
    )
    (guard := directory / layout.GUARD).mkdir()
    (guard / layout.GUARD_RECORD).write_bytes(replace_record.encode(record))
    (guard / layout.GUARD_SEGMENT).write_bytes(b"guard")
    assert WARNING in owners(verdict_document(directory)["way_out"])["text"]


def test_a_crash_after_the_new_records_does_not_hide_the_warning(outrun):
    directory = outrun("rides", late=LATE)
    with (directory / SECOND).open("ab") as file:
        file.write(b"\0\0\0\x50ab")
    assert WARNING in owners(verdict_document(directory)["way_out"])["text"]


def test_no_broker_has_appended_to_a_log_that_ends_with_damage(outrun):
    directory = outrun()
    (directory / ACTIVE).write_bytes((directory / ACTIVE).read_bytes()[:200] + bytes(500))
    assert "beyond the end" not in owners(verdict_document(directory)["way_out"])["text"]


def test_a_backup_that_continues_the_log_shows_that_its_records_are_old(outrun, history):  # noqa: F811
    assert (
        "beyond the end"
        not in owners(verdict_document(outrun("rides"), history / "new")["way_out"])["text"]
    )
