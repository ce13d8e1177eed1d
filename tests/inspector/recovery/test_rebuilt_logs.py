"""A rebuilt log has each surviving frame at its old offset, and a loss record at each other one."""

import json
import os
import shutil
from itertools import pairwise, product

import pytest
from support import four_segments, timed_stores
from support.reference_parser import Directory
from support.store_help import plan_of
from support.timed_stores import START, TimedStore

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.settings import Settings
from cursus.evidence.directory import LogDirectory
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.plan import find_originals
from cursus.formats.metadata import log_start, manifest
from cursus.formats.metadata.journal import Message, StagedRecord
from cursus.formats.record import Record
from cursus.formats.segment.record_checksums import ChecksumFile
from cursus.replay.losses import select_faults
from inspect_db.failure import Failure
from inspect_db.recovery.rebuild import segment_writer
from inspect_db.recovery.rebuild.store import plan_rebuild
from inspect_db.salvage.reading.frames import Segment
from inspect_db.salvage.run import open_salvage

JUMP = 20_000_000
DAY_NS = 86_400 * 10**9


class Site(TimedStore):
    """The store ``old`` with the topic ``t``. The record at offset n is written in second n."""

    def __init__(self, folder):
        super().__init__(folder / "old")
        self.folder, self.frames = folder, {}

    def fill(self, sizes=(10, 10, 10), make=lambda n: Record(payload=b"%099d" % n), **topic):
        """Write segments of these sizes."""
        with self.running() as storage:
            storage.create_topic("t", {"partitions": 1, **topic})
            self.write(0, topic="other")
            log = storage.partition("t", 0)
            for size in sizes:
                log.roll()
                for batch in [range(size)] if size > 50 else [[0]] * size:
                    self.second = first = log.leo
                    storage.publish("t", 0, [make(first + n) for n in batch])
        return self.remember()

    def remember(self):
        self.frames = {it.offset: it for it in read_records(self.log_dir)}
        return self

    def file(self, base, suffix="log", root=None):
        path = (root or self.log_dir) / "t" / layout.segment_log(0, base)
        return path.with_suffix(f".{suffix}")

    def remove(self, *bases):
        for base in bases:
            for path in self.file(base).parent.glob(f"{self.file(base).stem}.*"):
                path.unlink()

    def overwrite(self, base, first, last=None, data=None, at=0):
        """Zero whole frames, or write ``data`` into one. The file keeps its time."""
        status, start, end = self.file(base).stat(), self.frames[first], self.frames[last or first]
        with self.file(base).open("r+b") as file:
            file.seek(start.position + at)
            file.write(data or bytes(end.position + end.length - start.position))
        os.utime(self.file(base), ns=(status.st_atime_ns, status.st_mtime_ns))

    def back_up(self):
        back_up(str(self.log_dir), str(self.folder / "backup"))
        return self.folder / "backup"

    def rebuild(self, *backups):
        """Replace the store by its rebuild, which must be sound, and return the plan of ``t``."""
        (new := self.folder / "new").mkdir(exist_ok=True)
        with open_salvage(str(self.log_dir), fill_from=list(map(str, backups))) as opened:
            saved = opened.directory.save_left_out(None)
            rebuild = plan_rebuild(opened.directory, saved, None, {})
            rebuild.write(new)
        rebuild.verify(plan := plan_of(new))
        assert (plan.verdict, select_faults(plan.findings)) == ("starts_clean", [])
        require_upstream_rules(new)
        shutil.rmtree(self.log_dir)
        new.rename(self.log_dir)
        return rebuild.logs["t", 0]

    def list_served(self):
        """Return the offsets that a real engine serves. Each must have its old frame."""
        frames = {it.offset: it for it in read_records(self.log_dir)}
        with self.running() as storage:
            log = storage.partition("t", 0)
            offsets = [it.offset for it in log.records() if not it.is_control]
            fetched, offset = 0, log.log_start
            while offset < log.hwm:
                count, following = four_segments.fetch_page(storage, offset, committed=True)
                assert following > offset, "nothing holds back read-committed consumers"
                fetched, offset = fetched + count, following
        assert fetched >= len(offsets)
        assert all(frames[n].raw == self.frames[n].raw for n in offsets if n in self.frames)
        return offsets

    def read_seconds(self, base, offsets):
        """Return the second of each slot, or ``None`` for an offset without a checksum."""
        data = self.file(base, "crc").read_bytes()
        file = ChecksumFile(lambda size, at: data[at : at + size], len(data), base)
        return [slot and max(slot.second - START, 0) for slot in map(file.find, offsets)]

    def list_bases(self):
        return [it.base for it in Directory(self.log_dir).logs("t")["t", 0]]


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def read_records(log_dir):
    return [it for segment in Directory(log_dir).logs("t")["t", 0] for it in segment.records]


def require_upstream_rules(log_dir):
    """Check docs/spec/segments.md, sections 5, 9 and 11, with the independent parser."""
    directory = Directory(log_dir)
    for (topic, number), segments in directory.logs().items():
        for segment in segments:
            assert not segment.damage
            assert all(it.reachable and it.topic == topic.encode() for it in segment.records)
            index = (log_dir / segment.path).with_suffix(".index").read_bytes()
            places = {it.offset.to_bytes(8) + it.position.to_bytes(8) for it in segment.records}
            assert {index[at : at + 16] for at in range(0, len(index), 16)} <= places
        for one, other in pairwise(segments):
            end = one.records[-1].offset + 1 if one.records else one.base
            assert end <= other.base if one.gaps else end == other.base
        end = segments[-1].base + len(segments[-1].records)
        assert directory.number(f"{topic}/partition_{number}.hwm") == end


def without(count, *lost):
    return [offset for offset in range(count) if offset not in lost]


def test_records_keep_their_frames_times_and_age_and_a_second_rebuild_changes_nothing(site):
    site.fill()
    for days, base in enumerate((0, 10, 20), 20_700):
        os.utime(site.file(base), ns=(days * DAY_NS,) * 2)
    site.overwrite(10, 12, 13)
    site.overwrite(10, 16, data=b"x", at=100)  # only its checksum shows this
    site.overwrite(20, 22, data=b"\x40")  # only the length field is wrong
    plan = site.rebuild()
    assert plan.losses == ((12, 13, "damaged"), (16, 16, "damaged"))
    assert (plan.start, plan.end, plan.records) == (0, 30, 27)
    assert site.read_seconds(10, range(10, 20)) == [10, 11, 0, 0, 14, 15, 0, 17, 18, 19]
    assert site.read_seconds(20, range(20, 30)) == [*range(20, 30)]
    ages = [site.file(base).stat().st_mtime_ns // DAY_NS for base in site.list_bases()]
    assert ages == [20_700, 20_701, 20_702]
    before = {it.name: it.read_bytes() for it in (site.log_dir / "t").iterdir()}
    assert site.rebuild().losses == ()
    assert {it.name: it.read_bytes() for it in (site.log_dir / "t").iterdir()} == before
    assert site.list_served() == without(30, 12, 13, 16)


def test_long_ranges_keep_their_slots_and_right_index_entries_undecoded(site, monkeypatch):
    monkeypatch.setattr(timed_stores, "SETTINGS", Settings())  # with room in the index
    site.fill([2400, 1200], lambda n: Record(payload=b"%0999d" % n, key=b"k" * (n % 9)))
    slots, index = site.file(0, "crc").read_bytes(), site.file(0, "index").read_bytes()
    site.overwrite(0, 1200, 1201)
    wrong = 16 * 500 + 15  # the position of an entry after the damage
    site.file(0, "index").write_bytes(
        index[:wrong] + bytes([index[wrong] ^ 1]) + index[wrong + 1 :]
    )
    monkeypatch.setattr(segment_writer, "_BLOCK_BYTES", 1 << 20)
    decoded, decode = [], Segment._decode
    monkeypatch.setattr(Segment, "_decode", lambda *it: decoded.append(1) or decode(*it))
    scanned, scan = [], Segment._scan
    monkeypatch.setattr(Segment, "_scan", lambda it, at: scanned.append(it.ref) or scan(it, at))
    assert site.rebuild().losses == ((1200, 1201, "damaged"),)
    assert [it.base for it in scanned if it.topic == "t"] == [0], "and only once"
    assert len(decoded) < 200
    new = site.file(0, "crc").read_bytes()
    assert (new[: 12 * 1200], new[12 * 1202 :]) == (slots[: 12 * 1200], slots[12 * 1202 :])
    assert site.read_seconds(0, range(1199, 1203)) == [0, 0, None, 0]
    assert site.file(0, "index").stat().st_size > 0.99 * len(index.rstrip(b"\0"))
    assert site.list_served() == without(3600, 1200, 1201)


def test_a_record_without_a_checksum_gains_one_only_from_a_backup(site):
    backup = site.fill().back_up()
    with site.file(10, "crc").open("r+b") as file:
        file.seek(12 * 6)
        file.write(bytes(12))  # the next slot depends on this one
    site.overwrite(10, 12)
    site.rebuild()
    assert site.read_seconds(10, range(14, 20)) == [14, 15, None, None, 18, 19]
    assert site.file(10, "crc").read_bytes()[12 * 6 : 12 * 8] == bytes(24)
    site.file(0, "crc").unlink()
    site.rebuild(backup)
    assert site.read_seconds(0, range(10)) == [*range(10)]


def test_a_backup_supplies_frames_and_times_and_can_repair_a_rewritten_segment(site):
    backup = site.fill().back_up()
    site.overwrite(20, 25)
    site.rebuild()
    site.remember().overwrite(20, 22)
    plan = plan_of(site.log_dir)
    with LogDirectory.at(str(site.log_dir)) as evidence, LogDirectory.at(str(backup)) as copy:
        scanned = ScannedLogs.of(plan)
        assert [it.ranges[0].first for it in find_originals(evidence, scanned, [copy]).logs] == [22]
    site.overwrite(20, 27)  # the loss record has moved this one, so it needs a rebuild
    site.remove(0)
    assert site.rebuild(backup).losses == ()
    for base, suffix in product((0, 20), ("log", "crc")):
        assert site.file(base, suffix).read_bytes() == site.file(base, suffix, backup).read_bytes()


def test_long_ranges_get_four_records_and_short_ones_are_split_at_segments(site):
    site.fill([10, 1500, 1500, 10, 10, 1200, 10])
    site.remove(10)
    site.file(1510).unlink()
    site.overwrite(3010, 3018, 3019)
    site.overwrite(3020, 3020, 3021)
    site.overwrite(3030, 3100, 4200)
    plan = site.rebuild()
    assert plan.losses == ((10, 3009, "missing"), (3018, 3021, "damaged"), (3100, 4200, "damaged"))
    assert site.list_bases() == [0, 10, 11, 3009, 3010, 3020, 3030, 3100, 3101, 4200, 4201, 4230]
    names = [it.transaction for it in read_records(site.log_dir) if it.marker]
    assert len(names) == 12
    assert names[5:7] == [
        b"lost offsets 3018 to 3019: damaged",
        b"lost offsets 3020 to 3021: damaged",
    ]
    assert site.rebuild().losses == ()
    assert len(site.list_served()) == plan.records == 4240 - 3000 - 4 - 1101


def test_many_loss_records_are_no_records_for_a_second_rebuild(site):
    site.fill([10, 100, 10]).remove(10)
    assert [site.rebuild().records for _ in range(2)] == [20, 20]


def cut(site, records, more_bytes=0):
    os.truncate(site.file(20), site.frames[20 + records].position + more_bytes)


def set_checkpoint(site, offset):
    (site.log_dir / "t/partition_0.hwm").write_text(f"{offset}\n")


def forget_clean_stop(site):
    (site.log_dir / "other/partition_0.hwm").write_text("0\n")


@pytest.mark.parametrize(
    ("damage", "losses"),
    [
        (lambda it: cut(it, 7), [(27, 29, "missing")]),
        (lambda it: it.overwrite(20, 27, 29), [(27, 29, "damaged")]),
        (
            lambda it: (cut(it, 7), forget_clean_stop(it)),
            [(27, 29, "missing"), (30, JUMP - 1, "unknown_end")],
        ),
        (
            lambda it: (it.overwrite(20, 27, 29), set_checkpoint(it, 28), forget_clean_stop(it)),
            [(27, 27, "damaged"), (28, JUMP - 1, "unknown_end")],
        ),
        (
            lambda it: (it.file(20).unlink(), set_checkpoint(it, 15)),
            [(20, JUMP - 1, "unknown_end")],
        ),
        (  # the last record is readable, but has another offset
            lambda it: (it.overwrite(20, 29, data=b"\1", at=19), set_checkpoint(it, 25)),
            [(29, JUMP - 1, "unknown_end")],
        ),
        (  # unlike in a torn write, the checksums show that more was written
            lambda it: (cut(it, 7, 50), set_checkpoint(it, 25)),
            [(27, JUMP - 1, "unknown_end")],
        ),
        (lambda it: shutil.rmtree(it.log_dir / "t"), [(0, JUMP - 1, "unknown_end")]),
    ],
)
def test_a_log_jumps_only_if_its_end_is_unproven(site, damage, losses):
    damage(site.fill())
    plan = site.rebuild()
    assert list(plan.losses) == losses
    assert site.list_served() == [*range(losses[0][0])]
    with site.running() as storage:
        assert storage.publish("t", 0, [Record()])[0] == plan.end == losses[-1][1] + 1


def test_an_absurd_commit_is_ignored_and_an_absurd_checkpoint_is_named(site):
    with site.fill().running() as storage:
        storage.register_group("g", "t", 1)
        storage.commit_offsets("g", "t", {0: 2**64 - 1})
    assert site.rebuild().end == JUMP
    set_checkpoint(site, 2**64 - 5)
    forget_clean_stop(site)
    with pytest.raises(Failure, match=r"because t/partition_0\.hwm says .* move it out"):
        site.rebuild()
    (site.log_dir / "t/partition_0.hwm").unlink()
    assert site.rebuild().records == 30


def expire_first_segment(site):
    with site.running() as storage:
        os.utime(site.file(0), (1, 1))
        storage.retain("t", 0)


def test_expired_records_stay_away_and_a_lost_start_can_come_back(site):
    backup = site.fill([10] * 4, retention_hours=24 * 3650).back_up()
    expire_first_segment(site)
    shutil.copy(site.file(0, root=backup), site.file(0, "log.deleted"))
    site.remove(10)
    plan = site.rebuild()
    assert (plan.start, plan.records, plan.losses) == (10, 20, ((10, 19, "missing"),))
    record = log_start.decode((site.log_dir / "t/partition_0.start").read_bytes())
    assert [(it.end, it.cause) for it in record.removals] == [(10, "retention")]
    assert site.list_served() == [*range(20, 40)]
    assert site.rebuild(backup).losses == ()
    assert site.list_served() == [*range(10, 40)]


def test_a_compacted_segment_keeps_its_gaps_and_checksums(site):
    keys = [b"same" if n % 2 else b"%d" % n for n in range(30)]
    site.fill(make=lambda n: Record(key=keys[n], payload=b"v"), cleanup_policy="compact")
    with four_segments.start(site.log_dir) as runtime:
        runtime.storage.compact("t", 0)
    before = site.remember().list_served()
    assert before[:10] == [*range(0, 20, 2)]
    site.overwrite(10, 14)
    assert site.rebuild().losses == ((13, 15, "damaged"),)
    assert site.read_seconds(10, (12, 16, 17, 18)) == [12, 16, None, 18]
    assert site.list_served() == [it for it in before if it != 14]


def send(producer, sequence):
    return Record(producer_id=producer, sequence=sequence, payload=b"v" * 99)


def test_a_producer_that_is_ahead_of_its_log_shows_a_lost_end(site):
    cut(site.fill(make=lambda n: send(b"p", n + 1), idempotent=True), 7)
    site.file(20, "crc").unlink()
    set_checkpoint(site, 27)
    assert site.rebuild().losses == ((27, JUMP - 1, "unknown_end"),)


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_retry_is_a_duplicate_unless_its_record_was_the_lost_end(site, is_declared):
    def make(n):  # "old" expires, "mid" loses its last record, and "new" is behind the damage
        return send((b"old", b"mid", b"new")[n // 10], n % 10 + 1)

    expire_first_segment(site.fill(make=make, idempotent=True, retention_hours=24 * 3650))
    site.overwrite(10, 19)
    site.overwrite(20, 20)
    shutil.copytree(site.log_dir, copy := site.folder / "copy")
    if not is_declared:  # so the startup check does not read the checkpoint
        others = [it for it in plan_of(site.log_dir).manifest.by_name.values() if it.name != "t"]
        (site.log_dir / layout.MANIFEST).write_bytes(manifest.encode(others))
    site.rebuild(copy)
    checkpoint = json.loads((site.log_dir / "t/partition_0.producers").read_text())
    assert {name: it["seq"] for name, it in checkpoint.items()} == {"old": 10, "mid": 9, "new": 10}
    with site.running() as storage:
        for name in (b"old", b"mid", b"new"):
            storage.publish("t", 0, [send(name, 10)])
        assert [it.producer_id for it in storage.partition("t", 0).records(30)] == [b"mid"]


def test_the_events_and_snapshots_after_a_lost_event_are_held_back(site):
    def make(n):
        return Record(key=(b"a", b"b")[n % 2], aggregate_version=n // 2 + 1, payload=b"e")

    with site.fill([5, 5], make, event_sourcing=True).running() as storage:
        for key, version in ((b"a", 2), (b"b", 5), (b"a", 5)):
            storage.save_aggregate_snapshot("t", 0, key, version, b"state")
    assert site.rebuild().held_back == {}
    site.overwrite(0, 4)
    plan = site.rebuild()
    assert plan.losses == ((4, 4, "damaged"), (6, 6, "held_back"), (8, 8, "held_back"))
    assert (plan.held_back, plan.records) == ({b"a": (2, 3)}, 7)
    assert [it.offset for it in plan.held_back_records] == [6, 8]
    assert [(it.key, it.aggregate_version) for it in plan.held_back_snapshots] == [(b"a", 5)]
    assert site.list_served() == without(10, 4, 6, 8)
    with site.running() as storage:
        aggregates = storage.aggregates("t", 0)
        assert [aggregates.snapshot(key)[0] for key in (b"a", b"b")] == [2, 5]
        assert storage.append_event("t", 0, make(4)) == 10


@pytest.mark.parametrize("source", ["directory", "backup", None])
def test_a_log_that_begins_at_snapshots_keeps_them(site, source):
    def make(n):  # only a snapshot will be left of "old"
        return Record(key=b"new" if n > 2 else b"old", aggregate_version=n % 3 + 1, payload=b"e")

    with site.fill([4, 2], make, event_sourcing=True).running() as storage:
        storage.publish("t", 0, [Record(payload=b"x"), Record(payload=b"y")])
        for key, version in ((b"new", 1), (b"old", 3)):
            storage.save_aggregate_snapshot("t", 0, key, version, b"state")
    site.remove(0)
    record = log_start.StartRecord(
        lifecycle_epoch=1, removals=(log_start.Removal(0, 4, "retention"),)
    )
    (site.log_dir / "t/partition_0.start").write_bytes(log_start.encode(record))
    has_snapshots, copies = bool(source), [site.back_up()] if source == "backup" else []
    if source != "directory":
        shutil.rmtree(site.log_dir / "t/partition_0")
    site.remember().overwrite(4, 6)
    plan = site.rebuild(*copies)
    assert plan.held_back == ({} if has_snapshots else {b"new": (2, 1)})
    assert ((0, 3, "missing") in plan.losses) != has_snapshots
    with site.running() as storage:
        versions = [storage.aggregates("t", 0).version(key) for key in (b"old", b"new")]
    assert versions == ([3, 3] if has_snapshots else [0, 0])


def stage(storage, name, *states):
    message = Message(producer_id=f"txn-{name}", sequence=1, payload=name)
    values = {"id": name, "producer": f"txn-{name}", "created_at": 1, "updated_at": 1}
    values["messages"] = [StagedRecord("t", 0, message)]
    for revision, state in enumerate(states, 1):
        storage.journal_append(values | {"state": state, "revision": revision})


def test_decided_commits_are_finished_and_unproven_records_are_given_up(site):
    with site.fill([2]).running() as storage:
        for name in ("whole", "unproven"):  # the offsets 2 to 5
            stage(storage, name, "open", "committing")
            storage.finish_transaction(name)
    (site.log_dir / layout.JOURNAL).write_bytes(b"")
    with site.running() as storage:
        storage.publish("t", 0, [Record(payload=b"plain")])
        stage(storage, "open", "open")
        stage(storage, "decided", "open", "committing")
    site.remember().overwrite(0, 5, data=b"????", at=4)
    plan = site.rebuild()
    assert plan.losses == ((4, 4, "undecided"), (5, 5, "damaged"))
    assert (plan.end, plan.records, plan.committed_epochs) == (9, 5, {"decided": 0})
    assert site.list_served() == [0, 1, 2, 6, 7]
    with site.running() as storage:
        assert storage.transactions["open"].messages


@pytest.mark.parametrize("has_checksums", [True, False])
def test_only_checksums_prove_the_offsets_of_a_commit_that_looks_unfinished(site, has_checksums):
    with site.fill([2]).running() as storage:
        stage(storage, "pay", "open", "committing")
        journal = (site.log_dir / layout.JOURNAL).read_bytes()
        storage.finish_transaction("pay")  # the offsets 2 and 3
        storage.publish("t", 0, [Record(payload=b"plain")])
    (site.log_dir / layout.JOURNAL).write_bytes(journal)
    site.remember().overwrite(0, 2, 3)
    if not has_checksums:
        site.file(0, "crc").unlink()
    site.rebuild()
    assert [it for it in site.list_served() if it > 1] == ([2, 4] if has_checksums else [4, 5])


def test_a_second_rebuild_leaves_in_a_newer_copy_what_the_first_has_left(site):
    shutil.copytree(site.fill([10]).log_dir, site.folder / "older")
    with site.running():
        site.write(20, 5, topic="t")
    backup = site.back_up()
    shutil.rmtree(site.log_dir)
    (site.folder / "older").rename(site.log_dir)
    site.overwrite(0, 3)
    assert site.rebuild(backup).losses == ((10, 14, "rolled_back"), (15, JUMP - 1, "unknown_end"))
    assert site.rebuild(backup).losses == ()
    assert site.list_served() == [*range(10)]


def test_the_first_rebuild_takes_all_of_a_lost_end_that_no_checkpoint_has_counted(site):
    backup = site.fill([10]).back_up()
    os.truncate(site.file(0), site.frames[4].position)
    site.file(0, "crc").unlink()
    (site.log_dir / "t" / layout.hwm_file_name(0)).write_bytes(b"7\n")
    site.rebuild(backup)
    assert site.list_served() == [*range(10)]


def test_the_check_notices_what_a_writer_has_done_wrong(site):
    site.fill().overwrite(10, 12)
    with open_salvage(str(site.log_dir)) as opened:
        rebuild = plan_rebuild(opened.directory, opened.directory.save_left_out(None), None, {})
        (new := site.folder / "new").mkdir()
        rebuild.write(new)
    log = rebuild.logs["t", 0]
    for suffix, change, problem in (
        ("log", lambda data: data[: site.frames[29].position], "has 9 records"),
        ("log", lambda data: data.replace(b"0025", b"0052"), "25 does not match its checksum"),
        ("crc", lambda data: data[:-12], "has lost checksums"),
    ):
        path = site.file(20, suffix, new)
        path.write_bytes(change(intact := path.read_bytes()))
        assert problem in log.verify(plan_of(new))[0]
        path.write_bytes(intact)
    assert log.verify(plan_of(new)) == []
