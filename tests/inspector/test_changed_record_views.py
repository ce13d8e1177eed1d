"""Databases, dumps, pages and cases of stores whose records no longer match their checksums."""

import json
import os
import re
import shutil
import struct
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest
from support.browse_help import Site
from support.compactable_logs import log_settings
from support.database_help import rows, temporary_folder
from support.store_help import plan_of

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.replay.startup import plan
from inspect_db import fixtures, load
from inspect_db.cli import program
from inspect_db.db.database import open_database
from inspect_db.db.digest import digest
from inspect_db.fixtures.capture import draft
from inspect_db.load.scan.cache import decode_scan
from inspect_db.load.scan.segment_loader import SegmentLoader

AS_OF = timestamps.parse("2100-01-01T00:00:00Z")
LOG = "orders/partition_0_segment_00000000000000000000.log"
CRC = "orders/partition_0_segment_00000000000000000000.crc"


def start(log_dir, **settings):
    return BlockingRuntime.start(str(log_dir), Settings(log=log_settings(**settings)))


def make_records(topic, offsets):
    """Every tenth key is unique, so that its record survives a compaction."""
    return [
        Record(key=b"k%d" % (1 if n % 10 else n), payload=f"{topic}-{n:05}{'.' * 40}".encode())
        for n in offsets
    ]


def publish(log_dir, offsets):
    with start(log_dir) as runtime:
        runtime.storage.publish("orders", 0, make_records("orders", offsets))


@cache
def write_store():
    log_dir = temporary_folder("cursus-changed-") / "log"
    with start(log_dir, log_segment_bytes=16384) as runtime:
        storage = runtime.storage
        for topic, count, policy in (("orders", 20, "delete"), ("stock", 300, "compact")):
            storage.create_topic(topic, {"partitions": 1, "cleanup_policy": policy})
            for first in range(0, count, 20):
                storage.publish(topic, 0, make_records(topic, range(first, first + 20)))
        storage.compact("stock", 0)
        storage.register_group("readers", "orders", 1)
        for offset in (11, 13, 15):
            storage.commit_offsets("readers", "orders", {0: offset})
    assert list(log_dir.glob("stock/*.compacted-*"))
    return log_dir


@pytest.fixture
def store(tmp_path):
    return shutil.copytree(write_store(), tmp_path / "log")


def flip(log_dir, *texts):
    """Flip the last bit of each text in the logs."""
    for text in texts:
        (path,) = (it for it in log_dir.glob("*/*.log") if text in it.read_bytes())
        path.write_bytes(path.read_bytes().replace(text, text[:-1] + bytes([text[-1] ^ 1])))


def build(log_dir, target, **options):
    return load.build(str(log_dir), str(target), load.BuildOptions(AS_OF, **options))


def digest_of(database):
    with closing(open_database(str(database))) as connection:
        return digest(connection)


def read_result(database):
    """Return the changed offsets, and the number of checked records of the topic orders."""
    details = rows(database, "select detail from findings where code = 'record_changed'")
    ((scan,),) = rows(database, "select scan from _scans natural join files where path = ?", LOG)
    offsets = [json.loads(detail)["offset"] for (detail,) in details]
    return offsets, decode_scan(scan).report.scan.checked_records


def run(capsys, *words):
    return program.run([*map(str, words)]), *capsys.readouterr()


def zero_guard(log_dir, offset):
    with (log_dir / CRC).open("r+b") as file:
        os.pwrite(file.fileno(), bytes(4), 12 * offset + 8)


@pytest.mark.slow
def test_an_update_follows_the_log_and_its_checksums(store, tmp_path, monkeypatch):
    database, full = tmp_path / "updated.db", tmp_path / "full.db"
    build(store, database)

    def update(*, grow=None):
        size = (store / LOG).stat().st_size
        if grow is not None:
            publish(store, [grow])
        result = build(store, database, update=True)
        assert not result.full
        assert grow is None or result.scanned == (store / LOG).stat().st_size - size
        build(store, full)
        assert digest_of(database) == digest_of(full)
        return read_result(database)

    with monkeypatch.context() as patch:
        patch.delattr(SegmentLoader, "_recheck")  # plain growth needs no second pass
        assert update(grow=20) == ([], 21)
    slots = (store / CRC).read_bytes()
    (store / CRC).write_bytes(slots[:-12])  # a running broker has not yet written the last slot
    assert update() == ([], 20)
    (store / CRC).write_bytes(slots)
    assert update(grow=21) == ([], 22)
    zero_guard(store, 0)
    assert update(grow=22) == ([], 22)
    flip(store, b"orders-00007.", b"orders-00008.")
    assert update() == ([7, 8], 22)
    assert update(grow=23) == ([7, 8], 23)
    zero_guard(store, 7)
    assert update() == ([8], 22)
    (store / CRC).unlink()
    assert update() == ([], 0)


@pytest.mark.slow
def test_workers_archives_and_single_topics_have_the_checksums(store, tmp_path, capsys):
    flip(store, b"orders-00007.")
    archive = shutil.make_archive(str(tmp_path / "copy"), "gztar", tmp_path, "log")
    for number, source in enumerate((store, archive, store / "orders")):
        database = tmp_path / f"{number}.db"
        assert run(capsys, "build", source, "-o", database, "--jobs", 3)[0] == 0
        assert read_result(database) == ([7], 20)
    scans = (
        decode_scan(it).report.scan for (it,) in rows(tmp_path / "0.db", "select scan from _scans")
    )
    assert all(scan.checked_records == scan.record_count for scan in scans)
    assert "changed=True offset=7 " in run(capsys, "dump", f"{archive}/log/{LOG}")[1]


@pytest.mark.slow
def test_checksum_files_change_neither_the_digest_nor_the_diff(store, tmp_path, capsys):
    first, second = tmp_path / "a.db", tmp_path / "b.db"
    build(store, first, hashes=True)
    zero_guard(store, 3)
    next(store.glob("stock/*.crc")).unlink()
    build(store, second, hashes=True)
    assert digest_of(first) == digest_of(second)
    assert run(capsys, "diff", first, second)[0] == 0


def test_dump_names_each_changed_record(store, capsys):
    flip(store, b"orders-00007.", b"orders-00009.")
    lines = [*map(json.loads, run(capsys, "dump", store / LOG, "--jsonl")[1].splitlines())]
    assert [line["offset"] for line in lines if line.get("changed")] == [7, 9]
    assert [line["code"] for line in lines[20:]] == ["record_changed"] * 2
    status, out, errors = run(capsys, "dump", store / LOG, "--strict")
    assert status == 1
    assert "changed=True offset=7 " in out.splitlines()[-1]
    assert "offset 7 of topic orders" in errors
    assert os.path.basename(LOG) in run(capsys, "dump", store / CRC)[2]
    (store / CRC).unlink()
    (store / CRC).mkdir()
    assert run(capsys, "dump", store / LOG, "--strict")[0] == 0


@pytest.mark.slow
def test_pages_and_notes_say_changed(store, tmp_path, capsys):
    flip(store, b"orders-00007.", b"orders-00009.")
    build(store, database := tmp_path / "a.db")
    site = Site({"a": database}, {"a": store})
    listed = site.page("/-/cursus/a/topic/orders/0/records")
    marked = re.findall(r'href="([^"]+)">(\d+)</a> <span[^>]*>corrupt<', listed)
    assert sorted(offset for _, offset in marked) == ["7", "9"]
    assert "any of its fields can be wrong" in site.page(marked[0][0])
    for page in ("", "/topics", "/topic/orders"):
        assert "2 corrupt records" in site.page(f"/-/cursus/a{page}")
    assert "is missing" not in site.page("/-/cursus/a") + site.page("/-/cursus/a/findings")
    notes = run(capsys, "query", database, "--sql", "select count(*) from records")[2]
    assert "records are corrupt" in notes
    assert "may be missing" not in notes


def make_case(log_dir, *, reduce, redact):
    with LogDirectory.at(str(log_dir)) as evidence:
        result, root = plan(evidence, as_of=AS_OF), log_dir.parent / "cases"
        draft("case", root, result, evidence, reduce_seconds=30 if reduce else None, redact=redact)
    (target := log_dir.parent / "unpacked").mkdir()
    return fixtures.materialise(fixtures.find(root)[0], target)


def list_errors(log_dir):
    return [item for item in plan_of(log_dir, AS_OF).findings if item.severity == "error"]


def read_slot_words(log_dir):
    """Return the checksums, times and guards, each with its record's offset in the segment."""
    found = set()
    for data in map(Path.read_bytes, log_dir.glob("*/*.crc*")):
        if data.startswith(b"CURSUS.CRC.PACK1"):
            slots = [(it[0], it[2:]) for it in struct.iter_unpack(">6I", data[24:])]
        else:
            slots = enumerate(struct.iter_unpack(">3I", data))
        found.update((index, word) for index, words in slots for word in words if word)
    return found


def read_words(log_dir):
    return {word for _, word in read_slot_words(log_dir)}


CHANGES = {
    "adjacent": (b"orders-00007.", b"orders-00008.", b"orders-00019."),
    "compacted": (b"stock-00150.", b"stock-00160."),
    "compacted offset": (b"stock" + bytes(11) + bytes([150]),),
    "old commit": (b'"offset":13',),
    "last commit": (b'"offset":15',),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_a_reduced_case_has_one_changed_record(store, change):
    flip(store, *CHANGES[change])
    case = make_case(store, reduce=True, redact=change != "adjacent")
    (error,), first = list_errors(case), list_errors(store)[0]
    assert (error.code, error.path, error.effect) == ("record_changed", first.path, first.effect)
    assert sum(path.stat().st_size for path in case.glob("*/*")) < 2000
    assert not read_words(case) & read_words(store)
    if change == "adjacent":
        assert re.search(rb"orders-000(07|08|19)/", (case / LOG).read_bytes()[error.position :])


@pytest.mark.slow
def test_redaction_keeps_every_finding_and_no_checksum(store):
    publish(store, range(1000, 2100))
    flip(store, *(text for texts in CHANGES.values() for text in texts), b"orders-01")
    packed = min(store.glob("stock/*.crc"))
    shutil.copy(packed, f"{packed}.compacting")
    case = make_case(store, reduce=False, redact=True)
    assert len(list_errors(case)) == 1001 + 4
    assert list_errors(case) == list_errors(store)
    # A guard has 23 free bits. Among a thousand, those of different records are equal by chance.
    assert not read_slot_words(case) & read_slot_words(store)
