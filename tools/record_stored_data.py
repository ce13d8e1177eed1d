"""Let the installed Cursus write each kind of file that users keep, for tests/stored.

    python tools/record_stored_data.py VERSION

The log directory and its ``case.json`` become the fixture ``written-by-VERSION``. The salvage, the
expectations, an export, a backup, a series of backups, a live copy, a recovery, a restored and a
repaired directory, the files that accidents leave and a database of each kind
(``record_databases.py``) go to ``tests/stored/VERSION``, and the larger databases of a new schema
to ``tests/stored/databases``.

Then replace the three DRAFT texts in ``case.json``.
"""

import json
import lzma
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, closing, suppress
from pathlib import Path

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.runtime import Settings
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings
from cursus.testing import Broker
from inspect_db import fixtures, load
from inspect_db.db import digest
from inspect_db.db.database import SCHEMA_VERSION, read_connection
from inspect_db.sql import catalogue, session

ROOT = Path(__file__).resolve().parents[1]
SETTINGS = Settings(LogSettings(log_index_size_bytes=1024))
SEGMENT = "parcels/partition_1_segment_00000000000000000000.log"
#: Named after their fixtures; ``-none`` means ``--records none``.
DATABASES = (
    "damaged-older-offsets",
    "damaged-zero-sector",
    "damaged-zero-sector-none",
    "offset-goes-backwards",
    "values-at-the-edge",
)
COLUMNS_WITH_PATHS = (
    ("way_out", "text"),
    ("way_out", "command"),
    ("history_backups", "backup"),
    ("operations", "source"),
    ("operations", "archive"),
    ("operations", "details"),
    ("_backup_files", "backup"),
    ("_backup_files", "path"),
)
FILES_WITH_PATHS = (
    "recovery/new-report.*",
    "*/backups/*.yaml",
    "live/copy/*.json",
    f"*/logs/{layout.RESTORE_HISTORY}",
    "repair/old/rebuild-1/new-report.*",
)
ARCHIVES = (
    "exports",
    "backup",
    "series",
    "accidents",
    "live",
    "history",
    "recovery",
    "restore",
    "repair",
)
#: Queries that need other parameters are not recorded.
PARAMETERS = {"offset_history": {"group": "billing"}, "records_of_key": {"key": "visit-00049"}}


def write(log_dir: str) -> None:
    """Write the content that tests/stored/test_stored_data.py expects."""
    with BlockingRuntime.start(log_dir, SETTINGS) as runtime:
        storage = runtime.storage
        storage.create_topic("parcels", {"partitions": 2, "retention_hours": 1_000_000})
        storage.publish("parcels", 0, [Record(key=b"a", payload=b"one"), Record(payload=b"two")])
        storage.partition("parcels", 0).roll()
        storage.publish("parcels", 0, [Record(key="é".encode(), payload=b"\x00\xff\n")])
        storage.publish("parcels", 1, [Record(payload=b"other")])
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        storage.append_event("carts", 0, Record(key=b"c", payload=b"new", aggregate_version=1))
        storage.save_aggregate_snapshot("carts", 0, b"c", 1, b"state")
        storage.register_group("readers", "parcels", 2)
        storage.commit_offsets("readers", "parcels", {0: 1})
        storage.commit_offsets("readers", "parcels", {0: 2, 1: 1})
        storage.register_group("gone", "parcels", 2)
        storage.delete_group("gone")
        now = timestamps.from_unix_ns(time.time_ns())
        state = {"id": "pay", "producer": "till", "revision": 1, "state": "aborted"}
        storage.journal_append(state | {"created_at": now, "updated_at": now})


def write_series(folder: Path) -> None:
    """Write a log directory, and a series that has set a backup aside and accepted a gap."""
    log_dir, backups = folder / "logs", folder / "backups"
    backups.mkdir(parents=True)
    write(str(log_dir))
    # A start leaves a gap only if a second file proves the loss, such as this committed offset.
    with BlockingRuntime.start(str(log_dir), SETTINGS) as runtime:
        runtime.storage.commit_offsets("readers", "parcels", {0: 3})
    program = Path(sys.executable).with_name("cursus")
    command = [program, "backup", "--log-dir", log_dir, "--series", backups]
    subprocess.run(command, check=True)
    os.truncate(log_dir / "parcels" / "partition_0_segment_00000000000000000002.log", 0)
    with BlockingRuntime.start(str(log_dir), SETTINGS) as runtime:
        runtime.storage.publish("parcels", 0, [Record(payload=b"after the gap")])
    subprocess.run([*command, "--new-series"], check=True)


def write_accidents(folder: Path) -> None:
    """Write a kept record, a rescued segment, and a series that has met two accidents."""

    def run_cursus(*words: str) -> int:
        return subprocess.call([Path(sys.executable).with_name("cursus"), *words], cwd=folder)

    def change_record(log_dir: Path) -> None:
        segment = log_dir / SEGMENT
        segment.write_bytes(segment.read_bytes().replace(b"other", b"Other"))

    (folder / "backups").mkdir(parents=True)
    for name in ("kept", "rescued", "logs"):
        write(str(folder / name))

    change_record(folder / "kept")
    # The sources of all other stored databases have no checksums and no times.
    with chdir(folder):  # the recovery steps name the working directory
        load.build("kept", "changed.db", load.BuildOptions(time.time_ns()))
    hide_path(str(folder / "changed.db"), str(folder.parent))
    assert run_cursus("keep-record", "kept", "parcels", "1", "0") == 0

    with suppress(StoreError), BlockingRuntime.start(str(folder / "rescued"), SETTINGS) as runtime:
        runtime.storage.publish("parcels", 1, [Record(payload=b"last")])
        (folder / "rescued" / SEGMENT).unlink()

    night = ("backup", "--log-dir", "logs", "--series", "backups")
    assert run_cursus(*night) == 0
    change_record(next(folder.glob("backups/*Z")))
    assert run_cursus(*night) == 1
    with BlockingRuntime.start(str(folder / "logs"), SETTINGS) as runtime:
        runtime.storage.delete_topic("carts")
    assert run_cursus(*night) == 0


def write_live_copy(folder: Path) -> None:
    """Write a live copy with both sides, whose last update has refused a deleted segment."""
    log_dir, copy = folder / "logs", folder / "copy"
    copy.mkdir(parents=True)
    write(str(log_dir))
    program = Path(sys.executable).with_name("cursus")
    command = [program, "backup", "--log-dir", log_dir, "--update", copy]
    with Broker(str(log_dir), log_index_size_bytes=1 << 20):
        with subprocess.Popen([*command, "--every", "1h"]) as service:
            while service.poll() is None and not (copy / "max-age.json").exists():
                time.sleep(0.1)
            service.terminate()
        subprocess.run(command, check=True)
        (log_dir / "parcels" / "partition_0_segment_00000000000000000000.log").unlink()
        assert subprocess.call(command) == 1


def write_history(folder: Path) -> None:
    """Write a database with a commit that compaction has left only in a backup."""
    folder.mkdir()
    with chdir(folder):
        write("logs")
        back_up("logs", "backup")
        eager = LogSettings(log_index_size_bytes=1024, log_min_cleanable_dirty_ratio=0.01)
        with BlockingRuntime.start("logs", Settings(eager)) as runtime:
            for number in range(runtime.storage.topics[layout.INTERNAL_TOPIC].partitions):
                runtime.storage.partition(layout.INTERNAL_TOPIC, number).roll()
                runtime.storage.compact(layout.INTERNAL_TOPIC, number)
        words = ["build", "logs", "--history", "backup", "-o", "history.db"]
        subprocess.run([sys.executable, "-m", "inspect_db", *words], check=True)
    hide_path(str(folder / "history.db"), str(folder.parent))


def write_restore(folder: Path) -> None:
    """Write a log directory that was restored from a backup, and its database."""
    folder.mkdir()
    with chdir(folder):
        write("logs")
        back_up("logs", "backup")
        with BlockingRuntime.start("logs", SETTINGS) as runtime:
            runtime.storage.publish("parcels", 0, [Record(payload=b"undone")])
        words = ["replace", "--log-dir", "logs", "--with", "backup", "--archive", "old"]
        subprocess.run([Path(sys.executable).with_name("cursus"), *words, "--execute"], check=True)
        load.build("logs", "restored.db", load.BuildOptions(time.time_ns()))
    hide_path(str(folder / "restored.db"), str(folder.parent))


def write_repair(folder: Path) -> None:
    """Write a rebuilt log directory with loss records, and its archive."""
    folder.mkdir()
    write(str(folder / "logs"))
    segment = folder / "logs" / SEGMENT
    segment.write_bytes(segment.read_bytes().replace(b"other", b"Other"))
    (folder / "logs/parcels" / layout.segment_log(0, 2)).unlink()
    words = ["repair", "--log-dir", "logs", "--archive", "old", "--execute", "--accept-loss"]
    subprocess.run([Path(sys.executable).with_name("cursus"), *words], cwd=folder, check=True)


def hide_path(database: str, scratch: str) -> None:
    """Replace the temporary directory in the values of a database."""
    with closing(sqlite3.connect(database)) as writing:
        for table, column in COLUMNS_WITH_PATHS:
            replaced = f"update {table} set {column} = replace({column}, ?, '/srv/cursus')"
            writing.execute(replaced, (scratch,))
        writing.executescript("update build set log_dir = '/srv/cursus/log_dir'; vacuum")


def store_database(name: str, kept: Path) -> None:
    """Store the database of a fixture, with its digest and its answers to the named queries."""
    fixture = fixtures.load(ROOT / "fixtures" / name.removesuffix("-none"))
    options = load.BuildOptions(fixture.as_of, records="none" if name.endswith("-none") else "all")
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        path = f"{scratch}/broker.db"
        load.build(str(fixtures.materialise(fixture, Path(scratch))), path, options)
        hide_path(path, scratch)
        with read_connection(path) as connection:
            queries = {}
            for query in catalogue.named_queries().values():
                given = PARAMETERS.get(query.name, {})
                with suppress(catalogue.QueryError):
                    columns, rows = session.run(connection, query, given)
                    queries[query.name] = {"parameters": given, "columns": columns, "rows": [*rows]}
            said = {"digest": digest.digest(connection), "queries": queries}
        (kept / f"{name}.db.xz").write_bytes(lzma.compress(Path(path).read_bytes()))
    text = json.dumps(said, default=bytes.hex)
    (kept / f"{name}.json.xz").write_bytes(lzma.compress(text.encode()))


def main(version: str) -> None:
    """Write all files of one version."""
    kept = ROOT / "tests" / "stored" / version
    kept.mkdir(exist_ok=True)
    name = f"written-by-{version}"
    with tempfile.TemporaryDirectory() as scratch:
        write(f"{scratch}/logs")
        Path(scratch, "recovery").mkdir()
        for words in (
            ["fixture", "new", "logs", name, "--into", ROOT / "fixtures", "--no-redact"],
            ["salvage", "logs", "--topic", "parcels", "-o", kept / "salvage"],
            ["bootstrap-plan", "logs", "--expect", kept / "expectations.json"],
            ["export", "logs", "-o", "exports", "--broker", "node1", "--payload-bytes", "16"],
            ["recover", "logs", "-o", "recovery/new"],
        ):
            subprocess.run([sys.executable, "-m", "inspect_db", *words], cwd=scratch, check=True)
        back_up(f"{scratch}/logs", f"{scratch}/backup")
        write_series(Path(scratch, "series"))
        write_accidents(Path(scratch, "accidents"))
        write_live_copy(Path(scratch, "live"))
        write_history(Path(scratch, "history"))
        write_restore(Path(scratch, "restore"))
        write_repair(Path(scratch, "repair"))
        for pattern in FILES_WITH_PATHS:
            for path in Path(scratch).glob(pattern):
                path.write_text(path.read_text().replace(scratch, "/srv/cursus"))
        for name in ARCHIVES:
            shutil.make_archive(str(kept / name), "xztar", scratch, name)
    subprocess.run([sys.executable, ROOT / "tools" / "record_databases.py", version], check=True)
    databases = kept.parent / "databases" / f"schema-{SCHEMA_VERSION}"
    if not databases.exists():
        databases.mkdir()
        for name in DATABASES:
            store_database(name, databases)


if __name__ == "__main__":
    main(sys.argv[1])
