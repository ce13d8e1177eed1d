"""An updated database says what a full build says, whatever happened in between."""

import dataclasses
import fcntl
import os
import random
import shutil
import sqlite3
import time
import zlib
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from support import database_help
from support.growing_logs import (
    AS_OF,
    NAME,
    GrowingDirectory,
    append,
    frames,
    next_records,
    roll,
    tear,
)

from cursus import layout
from cursus.evidence import confirm
from cursus.evidence.directory import LogDirectory
from cursus.formats import record as codec
from cursus.formats import timestamps
from cursus.formats.segment import compaction_marker
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ProducerRuns
from cursus.replay.startup_config import StartupConfig
from inspect_db import load
from inspect_db.incident import verdict
from inspect_db.load import pipeline
from inspect_db.load.scan import cache
from inspect_db.load.tables import assessment

#: For the tests that do not depend on the content of the logs.
TINY = "written-by-0.4.0"


def complete_torn_tail(path: Path) -> None:
    """A torn tail grows to the whole frame."""
    for record in next_records(path, 1):
        with path.open("ab") as log:
            log.write(codec.encode_frame(record)[-5:])


def truncate_by_half(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def cut_at_a_frame(path: Path) -> None:
    held = frames(path)
    if held:
        os.truncate(path, held[len(held) // 2][0])


def replace(path: Path) -> None:
    """Another file of the same bytes."""
    other = path.with_name("other")
    other.write_bytes(path.read_bytes())
    other.rename(path)


def touch(path: Path) -> None:
    os.utime(path, ns=(1, 1))


def edit(path: Path) -> None:
    """Another byte in the middle, and the time put back."""
    before = path.stat()
    data = bytearray(path.read_bytes())
    if data:
        data[len(data) // 2] ^= 0xFF
        with path.open("r+b") as file:
            file.write(data)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def remove(path: Path) -> None:
    path.unlink()


def mark_deleted(path: Path) -> None:
    path.rename(path.with_name(layout.deleted_file_name(path.name)))


def compact(path: Path) -> None:
    """Some records are gone, and a marker beside it says that they may be."""
    held = frames(path)
    if not held:
        return
    other = path.with_name("other")
    kept = [record for at, (_, record) in enumerate(held) if at % 3 != 1]
    other.write_bytes(b"".join(map(codec.encode_frame, kept)))
    size = other.stat().st_size
    other.rename(path)
    marker = path.with_name(layout.compaction_marker(path.name, size))
    marker.write_bytes(compaction_marker.encode())


def remove_index(path: Path) -> None:
    path.with_suffix(".index").unlink(missing_ok=True)


def shorten_index(path: Path) -> None:
    index = path.with_suffix(".index")
    if index.exists():
        os.truncate(index, index.stat().st_size // 2)


CHANGES: tuple[Callable[[Path], None], ...] = (
    append,
    tear,
    complete_torn_tail,
    truncate_by_half,
    cut_at_a_frame,
    replace,
    touch,
    edit,
    remove,
    mark_deleted,
    roll,
    compact,
    remove_index,
    shorten_index,
)


@pytest.mark.slow
@pytest.mark.sample(every=5)
@pytest.mark.parametrize("which", [0, -1])
@pytest.mark.parametrize("change", CHANGES)
def test_update_after_one_change_equals_a_full_build(
    change: Callable[[Path], None], which: int, tmp_path: Path
) -> None:
    bench = GrowingDirectory(tmp_path)
    log = [path for path in bench.logs() if path.stat().st_size][which]
    change(log)
    result = bench.update()
    assert not result.full
    assert result.scanned < sum(path.stat().st_size for path in bench.logs()) / 2
    bench.agrees()


@pytest.mark.slow
def test_nothing_changed_nothing_is_read(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path)
    result = bench.update()
    assert (result.scanned, result.full) == (0, "")
    bench.agrees()


@pytest.mark.slow
def test_a_copy_of_the_evidence_is_compared_not_scanned(tmp_path: Path) -> None:
    """Other inodes and times, the same bytes: a backup that was put back."""
    bench = GrowingDirectory(tmp_path)
    moved = tmp_path / "moved"
    bench.log_dir.rename(moved)
    shutil.copytree(moved, bench.log_dir)
    result = bench.update()
    assert (result.scanned, result.full) == (0, "")
    bench.agrees()


def append_large(path: Path, size: int) -> None:
    record = next_records(path, 1)[0]
    large = codec.Record(record.topic, record.partition, record.offset, payload=b"x" * size)
    with path.open("ab") as log:
        log.write(codec.encode_frame(large))


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("size", [100, 1_200_000])
def test_of_a_segment_that_grows_only_the_end_is_scanned(size: int, tmp_path: Path) -> None:
    """Again and again, over blocks of digests, with torn tails between, until it is closed."""
    bench = GrowingDirectory(tmp_path)
    log = max(bench.logs("orders"), key=lambda path: path.name)
    append_large(log, 3 * size)
    bench.build()

    def grow(path: Path) -> None:
        append(path)
        append_large(path, size)

    for change, jobs in [
        (grow, 1),
        (tear, 2),
        (complete_torn_tail, 1),
        (grow, 2),
        (tear, 1),
        (complete_torn_tail, 2),
    ]:
        before = frames(log)[-1][0]
        change(log)
        result = bench.update(jobs=jobs)
        assert not result.full
        assert 0 < result.scanned <= log.stat().st_size - before
        bench.agrees()
    roll(log)
    assert bench.update().scanned < 1000
    bench.agrees()


@pytest.mark.slow
@pytest.mark.parametrize("again", [True, False])
def test_a_segment_that_grew_while_it_was_read_is_not_read_again(
    again: bool, tmp_path: Path
) -> None:
    """A broker at work: every look finds the active segment changed since its walk."""
    bench = GrowingDirectory(tmp_path)
    log = max(bench.logs("orders"), key=lambda path: path.name)
    append_large(log, 100_000)
    sizes = [log.stat().st_size]

    def grow(_: int, __: int) -> None:
        if len(sizes) == 1:
            append(log)
            sizes.append(log.stat().st_size)

    options = load.BuildOptions(AS_OF, update=True)
    assert load.build(str(bench.log_dir), str(bench.database), options, grow).changed
    if again:
        append(log)
    result = bench.update()
    assert (result.full, result.changed) == ("", ())
    assert result.scanned == log.stat().st_size - sizes[0]
    bench.agrees()


@pytest.mark.slow
def test_a_log_that_was_touched_while_it_was_read_is_compared(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path)
    log = max(bench.logs("orders"), key=lambda path: path.name)
    append_large(log, 100_000)
    options = load.BuildOptions(AS_OF, update=True)
    result = load.build(str(bench.log_dir), str(bench.database), options, lambda *_: touch(log))
    assert result.changed
    assert (bench.update().scanned, bench.update().full) == (0, "")
    bench.agrees()


@pytest.mark.slow
def test_a_segment_that_grew_behind_a_changed_record_is_scanned_whole(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path)
    log = max(bench.logs("orders"), key=lambda path: path.name)
    edit(log)
    append(log)
    assert bench.update().scanned == log.stat().st_size
    bench.agrees()


@pytest.mark.slow
def test_a_segment_whose_index_was_rewritten_is_scanned_whole(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path)
    log = max(bench.logs("orders"), key=lambda path: path.name)
    position, record = frames(log)[3]
    entry = record.offset.to_bytes(8, "big") + (position + 1).to_bytes(8, "big")
    log.with_suffix(".index").write_bytes(entry)
    append(log)
    assert bench.update().scanned == log.stat().st_size
    bench.agrees()


# -- many changes ----------------------------------------------------------------------------


def add_topic(bench: GrowingDirectory, rng: random.Random) -> None:
    name = f"new-{rng.randrange(5)}"
    (bench.log_dir / name).mkdir(exist_ok=True)
    record = codec.Record(name.encode(), 0, 0, b"app", 1, payload=rng.randbytes(40))
    path = bench.log_dir / name / layout.segment_log(0, 0)
    path.write_bytes(codec.encode_frame(record) * rng.choice([1, 1, 2]))


def remove_topic(bench: GrowingDirectory, rng: random.Random) -> None:
    topics = sorted(path for path in bench.log_dir.iterdir() if path.is_dir())
    if topics:
        shutil.rmtree(rng.choice(topics))


def change_metadata_file(bench: GrowingDirectory, rng: random.Random) -> None:
    """Manifest, journal, checkpoints, locks: whatever is no log."""
    paths = sorted(
        path for path in bench.log_dir.rglob("*") if path.is_file() and path.suffix != ".log"
    )
    if paths:
        path = rng.choice(paths)
        rng.choice([truncate_by_half, replace, touch, edit, remove])(path)


def add_foreign_file(bench: GrowingDirectory, rng: random.Random) -> None:
    (bench.log_dir / f"notes-{rng.randrange(3)}.txt").write_bytes(rng.randbytes(10))


def change_log(bench: GrowingDirectory, rng: random.Random) -> None:
    logs = bench.logs()
    if logs:
        rng.choice(CHANGES)(rng.choice(logs))


def change_internal_log(bench: GrowingDirectory, rng: random.Random) -> None:
    logs = bench.logs(layout.INTERNAL_TOPIC)
    if logs:
        rng.choice(CHANGES)(rng.choice(logs))


EVENTS = (
    change_log,
    change_log,
    change_log,
    change_internal_log,
    change_metadata_file,
    add_topic,
    add_foreign_file,
)


@pytest.mark.slow
@pytest.mark.sample(every=5)
@pytest.mark.parametrize(
    ("name", "seed"),
    [(NAME, 0), (NAME, 1), ("shop-killed", 0), *(("values-at-the-edge", n) for n in range(3))],
)
def test_updates_after_many_changes_match_a_fresh_build(
    name: str, seed: int, tmp_path: Path
) -> None:
    rng = random.Random(f"{name} {seed}")
    options = rng.choice(
        [{}, {"records": "none"}, {"hashes": True, "payload_bytes": 7}, {"records": "internal"}]
    )
    bench = GrowingDirectory(tmp_path, name, **options)
    for _ in range(5):
        for _ in range(rng.choice([1, 1, 2, 4])):
            rng.choice(EVENTS)(bench, rng)
        if rng.random() < 0.1:
            remove_topic(bench, rng)
        bench.update(jobs=rng.choice([1, 1, 1, 2]))
        bench.agrees()


# -- what an update does not go on from ------------------------------------------------------


def test_without_a_database_it_is_a_full_build(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    bench.database.unlink()
    assert bench.update().full == "there is no database yet"
    bench.agrees()


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"records": "none"}, "other options"),
        ({"payload_bytes": 3}, "other options"),
        ({"hashes": True}, "other options"),
        ({"config": StartupConfig(max_topics=1)}, "another configuration"),
    ],
)
def test_other_options_are_a_full_build(
    changes: dict[str, object], why: str, tmp_path: Path
) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    bench.options |= changes
    assert bench.update().full == f"the database was made with {why}"
    bench.agrees()


@pytest.mark.slow
def test_another_directory_is_a_full_build(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    bench.log_dir = bench.log_dir.rename(tmp_path / "elsewhere")
    with pytest.raises(load.BuildError, match="--force"):
        bench.update()
    assert bench.update(force=True).full == "the database is of another directory"
    bench.agrees()


@pytest.mark.slow
def test_another_version_is_a_full_build(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    with closing(sqlite3.connect(bench.database)) as connection:
        connection.execute("pragma user_version = 1")
    assert bench.update().full == "the database is of another version"
    bench.agrees()


@pytest.mark.slow
def test_another_version_of_the_program_is_a_full_build(tmp_path: Path) -> None:
    """What its scans did not look for would be missing."""
    bench = GrowingDirectory(tmp_path, TINY)
    with closing(sqlite3.connect(bench.database)) as connection:
        connection.execute("update build set tool_version = '0.0.9'")
        connection.commit()
    assert bench.update().full == "the database was made by another version of this program"
    bench.agrees()


@pytest.mark.slow
def test_an_empty_file_is_no_database_yet(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    bench.database.write_bytes(b"")
    assert bench.update().full == "there is no database yet"
    bench.agrees()


@pytest.mark.slow
def test_a_decompression_bomb_in_the_scan_cache_causes_a_full_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "_MAX_UNPACKED", 1 << 20)
    bench = GrowingDirectory(tmp_path)
    bomb = b"\1" + zlib.compress(b" " * (4 << 20))
    with closing(sqlite3.connect(bench.database)) as connection:
        connection.execute("update _batches set data = ?", (bomb,))
        connection.commit()
    assert bench.update().full == "the database is damaged"
    bench.agrees()


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize(
    "damage",
    [
        "update _scans set scan = x'0080'",
        "update _scans set scan = substr(scan, 1, length(scan) - 1)",
        "delete from _scans",
        "drop table _batches",
        "update files set inode = 'many'",
        "update _batches set data = x'00'",
        "update _batches set data = x'01ffff'",
        "delete from build",
        "update build set log_dir = 1.5",
        "alter table files rename column path to place",
        'create table "a b;c" (x)',
        "create trigger no before delete on findings begin select raise(abort, 'no'); end",
    ],
)
def test_a_damaged_database_causes_a_fresh_build(damage: str, tmp_path: Path) -> None:
    """A database that somebody spoiled costs time, and nothing else."""
    bench = GrowingDirectory(tmp_path)
    with closing(sqlite3.connect(bench.database)) as connection:
        connection.execute(damage)
        connection.commit()
    assert bench.update().full
    bench.agrees()


@pytest.mark.slow
@pytest.mark.parametrize(
    "forge",
    [
        lambda runs: dataclasses.replace(runs, producers=()),
        lambda runs: dataclasses.replace(runs, last_sequence=runs.last_sequence * 0 - 1),
    ],
)
def test_invalid_producers_in_the_scan_cache_cause_a_full_build(
    forge: Callable[[ProducerRuns], ProducerRuns], tmp_path: Path
) -> None:
    bench = GrowingDirectory(tmp_path)
    with closing(sqlite3.connect(bench.database)) as connection:
        for *key, data in connection.execute(
            "select file_id, batch, data from _batches"
        ).fetchall():
            ref = SegmentRef("", "", 0, 0, 0, False, False, False, False)
            batch = cache.decode_rows(ref, data)
            if len(batch.producers):
                batch = dataclasses.replace(batch, producers=forge(batch.producers))
                changed = cache.encode_rows(batch)
                connection.execute(
                    "update _batches set data = ? where file_id = ? and batch = ?",
                    (changed, *key),
                )
        connection.commit()
    assert bench.update().full == "the database is damaged"
    bench.agrees()


@pytest.mark.slow
def test_an_update_adds_missing_file_digests(tmp_path: Path) -> None:
    """The build before was not allowed to read the file, this one is."""
    for hashes in (False, True):
        bench = GrowingDirectory(tmp_path / str(hashes), TINY, hashes=hashes)
        with closing(sqlite3.connect(bench.database)) as connection:
            unread = "(select file_id from files where path like '%.hwm')"
            connection.execute(f"delete from _file_blocks where file_id in {unread}")
            connection.execute(
                f"update files set content = null, sha256 = null where file_id in {unread}"
            )
            connection.commit()
        assert not bench.update().full
        bench.agrees()


def test_a_future_ctime_does_not_skip_the_wait_for_a_clock_tick(tmp_path: Path) -> None:
    """After the clock was put back: a tick has passed since the latest change before now."""
    (tmp_path / "log_dir").mkdir()
    (tmp_path / "log_dir" / "notes.txt").write_bytes(b"now")
    with LogDirectory.at(str(tmp_path / "log_dir")) as evidence:
        (entry,) = evidence.entries
        later = dataclasses.replace(entry, ctime_ns=entry.ctime_ns + 10**12)
        pipeline._wait_for_clock_tick([entry, later])
        assert time.time_ns() - entry.ctime_ns >= pipeline.TICK_NS


@pytest.mark.slow
def test_a_torn_copy_of_a_database_is_a_full_build(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    os.truncate(bench.database, bench.database.stat().st_size // 2)
    assert bench.update().full
    bench.agrees()


def test_an_interrupted_update_leaves_the_old_database(tmp_path: Path) -> None:
    bench = GrowingDirectory(tmp_path, TINY)
    before = bench.database.read_bytes()
    append(bench.logs()[-1])

    def stop(_: int, __: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        load.build(
            str(bench.log_dir), str(bench.database), load.BuildOptions(AS_OF, update=True), stop
        )
    assert bench.database.read_bytes() == before
    assert sorted(os.listdir(tmp_path)) == ["broker.db", "evidence"]


# -- the assessment --------------------------------------------------------------------


@pytest.fixture
def assessments(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """One entry for each assessment of a build."""
    calls: list[object] = []
    real = assessment.compute_assessment

    def record_call(*arguments):
        calls.append(arguments)
        return real(*arguments)

    monkeypatch.setattr(assessment, "compute_assessment", record_call)
    return calls


@pytest.fixture
def damaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> GrowingDirectory:
    """Its way out is a salvage into the current folder."""
    monkeypatch.chdir(tmp_path)
    bench = GrowingDirectory(tmp_path)
    with max(bench.logs("[a-z]*"), key=lambda path: path.stat().st_size).open("r+b") as log:
        log.write(bytes(40))
    bench.build()
    return bench


@pytest.mark.slow
def test_an_update_without_a_change_keeps_the_assessment(damaged, assessments) -> None:
    Path("notes.txt").touch()
    for seconds in (1, 2):
        damaged.update(as_of=damaged.options["as_of"] + seconds * 10**9)
    damaged.update()
    assert not assessments
    assert database_help.rows(damaged.database, "select kind from incidents") == [
        ("damaged_bytes",)
    ]
    damaged.agrees()


def edit_largest_log(directory: GrowingDirectory, _: ExitStack) -> None:
    edit(max(directory.logs(), key=lambda path: path.stat().st_size))


def make_log_read_only(directory: GrowingDirectory, _: ExitStack) -> None:
    directory.logs()[0].chmod(0o400)


def add_text_file(directory: GrowingDirectory, _: ExitStack) -> None:
    (directory.log_dir / "thesis.txt").write_text("mine")


def occupy_salvage_destination(directory: GrowingDirectory, _: ExitStack) -> None:
    Path(f"{directory.log_dir.name}-saved").mkdir()


def change_working_directory(_: GrowingDirectory, stack: ExitStack) -> None:
    Path("elsewhere").mkdir()
    stack.enter_context(pytest.MonkeyPatch.context()).chdir("elsewhere")


def hold_lock(directory: GrowingDirectory, stack: ExitStack) -> None:
    path = directory.log_dir / layout.LOG_DIR_LOCK
    path.touch()
    directory.build()  # so that the new file is not the change
    stack.enter_context(pytest.MonkeyPatch.context()).setattr(confirm, "RETRY_SECONDS", 0.01)
    fcntl.flock(stack.enter_context(path.open()), fcntl.LOCK_EX)


def set_time_before_transactions(directory: GrowingDirectory, _: ExitStack) -> None:
    directory.options["as_of"] = timestamps.parse("2001-01-01T00:00:00Z")


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(
    "change",
    [
        edit_largest_log,
        make_log_read_only,
        add_text_file,
        occupy_salvage_destination,
        change_working_directory,
        hold_lock,
        set_time_before_transactions,
    ],
)
def test_an_update_assesses_again_after_a_change(damaged, assessments, change) -> None:
    with ExitStack() as stack:
        change(damaged, stack)
        assessments.clear()
        damaged.update()
        assert len(assessments) == 1
        damaged.agrees()


@pytest.mark.slow
def test_an_assessment_that_failed_is_repeated(damaged, monkeypatch) -> None:
    with monkeypatch.context() as broken:
        broken.setattr("inspect_db.incident.verdict.assess", lambda *_: 1 // 0)
        with pytest.warns(RuntimeWarning, match=verdict.UNEXPLAINED):
            damaged.build()
    damaged.update()
    damaged.agrees()


@pytest.mark.slow
def test_an_archive_keeps_its_assessment(damaged, assessments) -> None:
    archive = shutil.make_archive("copy", "gztar", damaged.log_dir)
    for _ in range(2):
        load.build(archive, "copy.db", load.BuildOptions(AS_OF, update=True))
    assert len(assessments) == 1
