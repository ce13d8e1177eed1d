"""What a put-back meets after a start on the damage, or beside a faulty disk or copy."""

import os
import shutil
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path

import pytest
from campaigns.incidents.invariants import consume_all
from support.repairs import (
    SECOND,
    here,
    made,
    open_storage,
    overwrite,
    read_bytes,
    repair,
    zero_block,
)

from cursus import layout
from cursus.backup.repair.install import install_logs
from cursus.backup.staging import back_up
from cursus.evidence.directory import LogDirectory
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.plan import check_repair, find_originals
from cursus.formats.record import Record
from cursus.replay import startup
from cursus.replay.losses import select_damage
from cursus.storage.disk.durable import Durable

__all__ = ["here", "made"]  # fixtures

PRICES = Path("log/prices", layout.segment_log(0, 10))
EVENTS = Path("log/accounts", layout.segment_log(0, 2))


def put_back(*copies):
    """Put records back if that cures all damage, and return the plan."""
    with ExitStack() as stack:
        ours, *others = (stack.enter_context(LogDirectory.at(it)) for it in ("log", *copies))
        found = check_repair(ours, find_originals(ours, ScannedLogs.read(ours), others), None, 0)
        if found.is_possible:
            install_logs(Durable(), ours, found, os.path.abspath("archive"))
    return found


def list_damage():
    with LogDirectory.at("log") as evidence:
        return [it.code for it in select_damage(startup.plan(evidence).findings)]


def restart():
    with open_storage() as storage:
        assert storage


@pytest.fixture
def marker():
    """The segments of "prices" at 0, 10 and 20 are compacted, and each has kept some records."""
    with open_storage() as storage:
        storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "delete,compact"})
        for segment in range(3):
            keys = [b"%d-%d" % (segment, number and number % 3 + 1) for number in range(10)]
            storage.publish("prices", 0, [Record(key=it, payload=b"1") for it in keys])
            storage.partition("prices", 0).roll()
        assert storage.compact("prices", 0).segments_rewritten == 3
    back_up("log", "copy")
    (path,) = PRICES.parent.glob(f"{PRICES.name}.compacted-*")
    return path


@pytest.mark.parametrize("accident", ["deleted", "deleted with its index", "emptied"])
def test_a_compacted_log_can_return_after_a_start(marker, accident):
    before = read_bytes("log/prices")
    PRICES.unlink()
    if accident == "emptied":
        PRICES.touch()
    elif accident == "deleted with its index":
        PRICES.with_suffix(".index").unlink()
    restart()
    if accident == "deleted with its index":
        for path in map(PRICES.with_suffix, (".log", ".index", ".crc")):
            shutil.copy(Path("copy", path.relative_to("log")), path)
    else:
        assert put_back("copy").is_possible
    assert (read_bytes("log/prices"), list_damage()) == (before, [])


def test_retention_removes_the_marker_of_a_lost_log(marker):
    PRICES.unlink()
    with open_storage() as storage:
        storage.alter_topic("prices", {"retention_bytes": 1})
        assert marker.exists()
        assert storage.retain("prices", 0).removed == (0, 20)
    assert list(PRICES.parent.glob("*.compacted-*")) == []


@pytest.mark.parametrize("accident", [Path.unlink, lambda path: overwrite(path, 0, b"\0")])
def test_a_marker_comes_back_only_from_a_copy_with_an_equal_log(marker, accident):
    before, inode = read_bytes("log"), PRICES.stat().st_ino
    accident(marker)
    shutil.copytree("copy", "other")
    overwrite(Path("other", PRICES.relative_to("log")), 60, b"!")
    assert not put_back("fresh", "other").is_possible
    assert put_back("other", "copy").is_possible
    assert (read_bytes("log"), PRICES.stat().st_ino) == (before, inode)


def append(storage, key, version, text):
    record = Record(key=key, payload=text, event_type=b"Booked", aggregate_version=version)
    storage.append_event("accounts", 0, record)


@pytest.fixture
def lost_events():
    """Versions 3 and 4 of alice are lost with their closed segment."""
    with open_storage() as storage:
        storage.create_topic("accounts", {"partitions": 1, "event_sourcing": True})
        for version in (1, 2, 3, 4):
            append(storage, b"alice", version, b"old")
            if version % 2 == 0:
                storage.partition("accounts", 0).roll()
        append(storage, b"bob", 1, b"old")
    back_up("log", "copy")
    EVENTS.unlink()


@pytest.mark.usefixtures("lost_events")
def test_an_index_that_was_rebuilt_without_the_lost_events_is_no_obstacle():
    with open_storage() as storage:
        append(storage, b"bob", 2, b"new")
    assert put_back("copy").is_possible
    assert list_damage() == []
    with open_storage() as storage:
        assert list(map(storage.aggregates("accounts", 0).version, (b"alice", b"bob"))) == [4, 2]


@pytest.mark.usefixtures("lost_events")
def test_a_rebuilt_index_still_shows_a_lost_end():
    active = EVENTS.with_name(layout.segment_log(0, 4))
    older = {it: it.read_bytes() for it in EVENTS.parent.glob("*.*") if it.suffix != ".index"}
    with open_storage() as storage:
        append(storage, b"bob", 2, b"new")
    for path in (active, active.with_suffix(".crc"), *EVENTS.parent.glob("*.hwm")):
        path.write_bytes(older[path])
    assert [it.code for it in put_back("copy").damage] == ["stream_index_diverges_from_log"]


@pytest.mark.usefixtures("lost_events")
@pytest.mark.parametrize("versions", [[3], [3, 4, 5]])
def test_no_event_comes_back_whose_version_a_new_one_has_taken(versions):
    with open_storage() as storage:
        for version in versions:
            append(storage, b"alice", version, b"new")
    (item,) = put_back("copy").damage
    assert (item.code, EVENTS.exists()) == ("event_versions_reused", False)
    assert "offset 2 would hide the acknowledged event at offset 5" in item.message
    # The rebuild must not join the two histories either.
    assert repair("--log-dir log --from copy --execute")[0] == 3
    assert repair("--log-dir log --from copy --execute --accept-loss")[0] == 0
    with open_storage() as storage:
        found = consume_all(storage, ("accounts", 0))
        events = [(it.aggregate_version, it.payload) for it in found if it.key == b"alice"]
    assert events == [(1, b"old"), (2, b"old"), *((it, b"new") for it in versions)]


@pytest.mark.parametrize("source_is", ["intact", "zeroed", "swapped"])
def test_a_misplaced_sector_is_cured(source_is):
    with open_storage() as storage:
        storage.create_topic("bills", {"partitions": 1})
        storage.publish("bills", 0, [Record(payload=b"." * (n * 37 % 100)) for n in range(160)])
    back_up("log", "copy")
    path = Path("log/bills", layout.segment_log(0, 0))
    original = path.read_bytes()
    for target, source in permutations(range(0, 5 * 4096, 4096), 2):
        if source_is != "intact" and abs(target - source) < 3 * 4096:
            continue  # no longer run of records tells which sector is in its place
        sectors = {"zeroed": bytes(4096), "swapped": original[target : target + 4096]}
        overwrite(path, target, original[source : source + 4096])
        overwrite(path, source, sectors.get(source_is, b""))
        put_back("copy")
        assert path.read_bytes() == original, (target, source)


@pytest.mark.parametrize("name", [SECOND.name, "orders"])
def test_a_copy_that_may_not_be_read_is_not_said_to_lack_the_records(name, monkeypatch):
    def refuse(path, *words, real=os.open, **options):
        parent = os.readlink(f"/proc/self/fd/{fd}") if (fd := options.get("dir_fd")) else ""
        full = Path(parent, os.fsdecode(path))
        if full.name == name and "fresh" in full.parts[-3:]:
            raise PermissionError(13, "Permission denied")
        return real(path, *words, **options)

    zero_block(SECOND)
    monkeypatch.setattr(os, "open", refuse)  # root may read everything
    originals = put_back("fresh").originals
    assert ([Path(it).name for it in originals.unreadable], originals.without_copy) == ([name], [])
    assert [it[1:3] for it in originals.left_lost] == [(13, 17)]
