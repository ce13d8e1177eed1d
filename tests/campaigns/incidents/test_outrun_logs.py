"""A log has lost its end, and a broker may have given the lost offsets to new records."""

import time
from types import SimpleNamespace

import pytest
from support.rides import ACTIVE, SECOND, bill, copy, history, logs, swap  # noqa: F401

from campaigns.incidents.days import Days
from campaigns.incidents.recovery import Operator
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.cli.program import run

WARNING = 'Groups had read beyond the end of "rides".'
LATE = [b"late-0", b"late-1", b"late-2"]


@pytest.fixture
def outrun(logs, history):  # noqa: F811
    """Billing has read 25 of 30 rides. Then ``parts`` go back to the time of 20 rides."""

    def directory(*parts, late=()):
        # A checksum has only the second, so the commits must be in a later one than the old rides.
        time.sleep(max(int((history / "old" / SECOND).stat().st_mtime) + 1.05 - time.time(), 0))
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


WITH_OFFSETS, ALONE = ("rides", layout.INTERNAL_TOPIC), ("rides",)


@pytest.mark.parametrize(
    ("parts", "late", "unread"),
    [
        pytest.param(WITH_OFFSETS, [], [], marks=pytest.mark.full_size),
        (ALONE, [], []),
        pytest.param(WITH_OFFSETS, LATE, LATE, marks=pytest.mark.full_size),
        (ALONE, LATE, LATE),
    ],
)
def test_no_group_skips_a_record_that_has_a_reused_offset(outrun, parts, late, unread):
    operator = operator_of(outrun(*parts, late=late))
    operator.follow(operator.ask()["way_out"])
    assert '"billing"' in operator.refusal or not unread
    try:
        operator.run("systemctl start cursus")
        printed = operator.run("cursus consume rides --group billing --until end")
        first = operator.run("cursus consume payments --group audit --count 1")
    finally:
        operator.run("systemctl stop cursus")
    assert printed.encode().splitlines() == unread
    # Audit had read two payments and their markers, unless its commit went back in time too.
    assert first == ("pay-0\n" if parts == WITH_OFFSETS else "pay-2\n")


@pytest.fixture
def warns(tmp_path, capsys):
    def recover(directory, *options):
        new = str(tmp_path / "new")
        assert run(["recover", str(directory), "-o", new, "--allow-missing", *options]) == 0
        return WARNING in " ".join("".join(capsys.readouterr()).split())

    return recover


def test_a_crash_after_the_new_records_does_not_hide_the_warning(outrun, warns):
    directory = outrun("rides", late=LATE)
    with (directory / SECOND).open("ab") as file:
        file.write(b"\0\0\0\x50ab")
    assert warns(directory)


def test_no_broker_has_appended_to_a_log_that_ends_with_damage(outrun, warns):
    directory = outrun()
    (directory / ACTIVE).write_bytes((directory / ACTIVE).read_bytes()[:200] + bytes(500))
    assert not warns(directory)


def test_a_backup_that_continues_the_log_shows_that_its_records_are_old(outrun, history, warns):  # noqa: F811
    assert not warns(outrun("rides"), "--fill-from", str(history / "new"))
