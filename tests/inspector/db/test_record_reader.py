"""A record is read from the log directory only if it is unchanged since the build."""

import hashlib
import json
import os
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support import database_help as help_
from support.browse_help import Site

from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record, decode, encode_frame
from cursus.replay.interfaces import UnreadableError
from inspect_db import fixtures, load
from inspect_db.cli import program as cli
from inspect_db.db.record_reader import EvidenceReader, ReadRefused, read, read_frame

SMALL = "small-healthy"
LOG = "orders/partition_0_segment_00000000000000000501.log"
PAYLOAD_BYTES = 100_000
BLOCK = 1 << 20


class LoadedLog:
    """A log directory of its own with a long active segment, and a database of it."""

    def __init__(self, folder: Path, *, digests: bool) -> None:
        self.log_dir = fixtures.materialise(help_.FIXTURES[SMALL], folder)
        self.log = self.log_dir / LOG
        self.positions: list[int] = []
        with self.log.open("ab") as file:
            for number in range(24):
                self.positions.append(file.tell())
                record = Record(
                    topic=b"orders",
                    offset=626 + number,
                    payload=bytes([65 + number]) * PAYLOAD_BYTES,
                    key=b"big",
                )
                file.write(encode_frame(record))
        os.utime(self.log, ns=(0, 0))
        self.database = folder / "broker.db"
        options = load.BuildOptions(help_.FIXTURES[SMALL].as_of)
        load.build(str(self.log_dir), str(self.database), options)
        self.connection = sqlite3.connect(self.database)
        row = self.connection.execute("select file_id from files where path = ?", (LOG,)).fetchone()
        self.file_id = int(row[0])
        if not digests:
            self.forge("delete from _file_blocks")
        self.reader = EvidenceReader(str(self.log_dir))

    def read_record(self, number: int = 0) -> Record | None:
        excerpt = read_frame(self.connection, self.reader, self.file_id, self.positions[number])
        return decode(excerpt.data[4:]) if excerpt else None

    def expect_refusal(self, number: int = 0) -> str:
        with pytest.raises(ReadRefused) as error:
            self.read_record(number)
        return str(error.value)

    def overwrite(self, position: int, data: bytes, *, times_put_back: bool = False) -> None:
        with self.log.open("r+b") as file:
            file.seek(position)
            file.write(data)
        if times_put_back:
            os.utime(self.log, ns=(0, 0))

    def forge(self, sql: str, *values: Any) -> None:
        """Change the database behind everybody's back."""
        self.connection.execute(sql, values)
        self.connection.commit()


@pytest.fixture(params=[False, True], ids=["plain", "digests"])
def loaded(request: pytest.FixtureRequest, tmp_path: Path) -> LoadedLog:
    return LoadedLog(tmp_path, digests=request.param)


@pytest.fixture
def unhashed(tmp_path: Path) -> LoadedLog:
    """As for a file that is no log: a database has no digests of its blocks."""
    return LoadedLog(tmp_path, digests=False)


@pytest.fixture
def hashed(tmp_path: Path) -> LoadedLog:
    return LoadedLog(tmp_path, digests=True)


@pytest.mark.slow
def test_an_untouched_file_is_read(loaded: LoadedLog) -> None:
    for number in (0, 11, 23):
        record = loaded.read_record(number)
        assert record is not None
        assert record.payload == bytes([65 + number]) * PAYLOAD_BYTES


@pytest.mark.slow
def test_a_file_that_only_grew_is_read_as_far_as_it_was_loaded(loaded: LoadedLog) -> None:
    end = loaded.log.stat().st_size
    with loaded.log.open("ab") as file:
        file.write(encode_frame(Record(topic=b"orders", offset=650, payload=b"new")))
    record = loaded.read_record(23)
    assert record is not None
    assert record.offset == 649
    assert read_frame(loaded.connection, loaded.reader, loaded.file_id, end) is None
    assert read(loaded.connection, loaded.reader, loaded.file_id, end, 10) is None
    tail = read(loaded.connection, loaded.reader, loaded.file_id, end - 4, 100)
    assert tail is not None
    assert (len(tail.data), tail.has_file_grown) == (4, True)


@pytest.mark.slow
def test_a_block_is_hashed_once_until_its_file_changes(hashed: LoadedLog, monkeypatch) -> None:
    hashed_blocks = []
    sha256 = hashlib.sha256
    monkeypatch.setattr(hashlib, "sha256", lambda it: hashed_blocks.append(1) or sha256(it))
    assert [hashed.read_record(number).offset for number in range(3)] == [626, 627, 628]
    assert len(hashed_blocks) == 1
    hashed.overwrite(hashed.positions[1] + 500, b"changed", times_put_back=True)
    assert "was changed since" in hashed.expect_refusal(1)


@pytest.mark.slow
def test_a_shorter_file_is_refused(loaded: LoadedLog) -> None:
    os.truncate(loaded.log, loaded.positions[20])
    assert "is shorter than it was" in loaded.expect_refusal()


@pytest.mark.slow
def test_another_file_in_its_place_is_refused(unhashed: LoadedLog) -> None:
    copy = unhashed.log.with_suffix(".copy")
    shutil.copy2(unhashed.log, copy)
    copy.replace(unhashed.log)
    assert "was replaced by another file" in unhashed.expect_refusal()


@pytest.mark.slow
def test_with_digests_the_same_bytes_in_another_file_are_the_same(hashed: LoadedLog) -> None:
    copy = hashed.log.with_suffix(".copy")
    shutil.copy(hashed.log, copy)
    copy.replace(hashed.log)
    record = hashed.read_record(5)
    assert record is not None
    assert record.offset == 631


@pytest.mark.slow
def test_a_file_written_to_in_place_is_refused(unhashed: LoadedLog) -> None:
    unhashed.overwrite(unhashed.positions[3] + 200, b"!", times_put_back=True)
    assert "was touched" in unhashed.expect_refusal(20)


@pytest.mark.slow
def test_with_digests_a_changed_block_is_refused_whatever_its_times_say(hashed: LoadedLog) -> None:
    at = hashed.positions[3] + 200
    hashed.overwrite(at, b"!", times_put_back=True)
    message = hashed.expect_refusal(3)
    assert "was changed" in message
    assert "between byte 0 and byte 1,048,576" in message
    # Other blocks still have their digests, so what stands there was not changed.
    assert hashed.positions[20] > BLOCK
    record = hashed.read_record(20)
    assert record is not None
    assert record.payload == bytes([65 + 20]) * PAYLOAD_BYTES


@pytest.mark.slow
def test_a_record_over_the_border_of_two_blocks_needs_both(hashed: LoadedLog) -> None:
    straddling = next(
        number for number, at in enumerate(hashed.positions) if at < BLOCK < at + PAYLOAD_BYTES
    )
    record = hashed.read_record(straddling)
    assert record is not None
    assert record.payload == bytes([65 + straddling]) * PAYLOAD_BYTES
    hashed.overwrite(BLOCK + 1, b"!", times_put_back=True)
    assert "was changed" in hashed.expect_refusal(straddling)


@pytest.mark.slow
def test_another_record_in_a_file_that_grew_is_refused(unhashed: LoadedLog) -> None:
    other = Record(topic=b"orders", offset=626, payload=b"A" * (PAYLOAD_BYTES - 1), key=b"big!")
    unhashed.overwrite(unhashed.positions[0], encode_frame(other))
    with unhashed.log.open("ab") as file:
        file.write(b"\0" * 8)
    assert "another record is at byte" in unhashed.expect_refusal()


# -- nothing outside of the evidence -----------------------------------------------------------


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    """A record outside of the evidence that a forged database points at."""
    path = tmp_path / "secret.log"
    path.write_bytes(encode_frame(Record(topic=b"orders", payload=b"SECRET")))
    return path


def point_at(loaded: LoadedLog, path: str | bytes, secret: Path) -> None:
    status = secret.stat()
    loaded.forge(
        "update files set path = ?, size = ?, ctime_ns = ?, device = ?, inode = ? "
        "where file_id = ?",
        *(path, status.st_size, status.st_ctime_ns, status.st_dev, status.st_ino, loaded.file_id),
    )
    loaded.positions[0] = 0


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    "path",
    [
        "../secret.log",
        "orders/../../secret.log",
        "./../secret.log",
        "//secret.log",
        "",
        "..",
        b"orders/\0/../../secret.log",
        "x" * 10_000,
        b"\xff\xfe/secret.log",
    ],
    ids=lambda value: repr(value[:24]),
)
def test_a_path_that_leads_elsewhere_is_refused(
    unhashed: LoadedLog, secret: Path, path: Any
) -> None:
    point_at(unhashed, path, secret)
    assert "SECRET" not in unhashed.expect_refusal()


@pytest.mark.slow
def test_an_absolute_path_is_refused(unhashed: LoadedLog, secret: Path) -> None:
    point_at(unhashed, str(secret), secret)
    assert "not a path below the log directory" in unhashed.expect_refusal()


def test_the_log_directory_refuses_such_paths_itself(unhashed: LoadedLog) -> None:
    with LogDirectory.at(str(unhashed.log_dir), walk=False) as reader:
        for path in ("../secret.log", "/etc/hostname", "orders/..", "a\0b", ""):
            with pytest.raises(UnreadableError):
                reader.open(path)


def link_file(loaded: LoadedLog, secret: Path) -> None:
    loaded.log.unlink()
    loaded.log.symlink_to(secret)


def link_directory(loaded: LoadedLog, secret: Path) -> None:
    loaded.log.parent.rename(loaded.log_dir.parent / "moved")
    loaded.log.parent.symlink_to(loaded.log_dir.parent / "moved")


def link_evidence(loaded: LoadedLog, secret: Path) -> None:
    loaded.log_dir.rename(loaded.log_dir.parent / "moved")
    loaded.log_dir.symlink_to(loaded.log_dir.parent / "moved")


def replace_with_pipe(loaded: LoadedLog, secret: Path) -> None:
    loaded.log.unlink()
    os.mkfifo(loaded.log)


def replace_with_directory(loaded: LoadedLog, secret: Path) -> None:
    loaded.log.unlink()
    loaded.log.mkdir()


def remove_log_dir(loaded: LoadedLog, secret: Path) -> None:
    shutil.rmtree(loaded.log_dir)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(
    "change",
    [
        link_file,
        link_directory,
        link_evidence,
        replace_with_pipe,
        replace_with_directory,
        remove_log_dir,
    ],
)
def test_what_is_no_file_of_the_evidence_is_refused(
    loaded: LoadedLog, secret: Path, change: Callable[[LoadedLog, Path], None]
) -> None:
    assert loaded.read_record() is not None, "a directory that was open before changes nothing"
    change(loaded, secret)
    loaded.expect_refusal()


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("value", [7, 1.5, b"\xff"])
@pytest.mark.parametrize("column", ["path", "device", "inode"])
def test_values_that_no_build_writes_are_refused(
    unhashed: LoadedLog, column: str, value: Any
) -> None:
    unhashed.forge(f"update files set {column} = ? where file_id = ?", value, unhashed.file_id)
    unhashed.expect_refusal()


def test_forged_digests_read_nothing_huge(hashed: LoadedLog) -> None:
    hashed.forge("update _file_blocks set length = ? where block = 0", 1 << 60)
    assert "no digest" in hashed.expect_refusal()


# -- how much, and by which reader ----------------------------------------------------------------


@pytest.fixture
def site(unhashed: LoadedLog) -> Site:
    return Site({"broker": unhashed.database}, {"broker": unhashed.log_dir})


@pytest.mark.slow
def test_answers_are_whole_unless_less_is_asked_for(unhashed: LoadedLog, site: Site) -> None:
    at = f"{unhashed.file_id}, {unhashed.positions[2]}"
    sql = f"select length(payload({at})), length(record_hex({at})), record_json({at}, 65536)"
    ((size, digits, text),) = site.rows("broker", sql)
    assert (size, digits) == (100_000, 200_178)
    cut = json.loads(text)
    assert (len(cut["payload"]), cut["payload_bytes"]) == (65_536, PAYLOAD_BYTES)
    sql = f"select length(payload({at}, 70000)), length(payload({at}, 1000000)), "
    sql += f"length(record_hex({at}, 3)), record_json({at}, 200000)"
    ((some, whole, three, text),) = site.rows("broker", sql)
    assert (some, whole, three) == (70_000, PAYLOAD_BYTES, 6)
    assert "payload_bytes" not in json.loads(text)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["-1", "1e3", "'9'", "9999999999", "null"])
def test_a_limit_that_is_none_is_refused(unhashed: LoadedLog, site: Site, limit: str) -> None:
    message = site.refusal(
        "broker", f"select payload({unhashed.file_id}, {unhashed.positions[2]}, {limit})"
    )
    assert message == "the limit of payload() is a number of bytes up to 67,108,868"


@pytest.mark.slow
def test_where_no_record_stands_there_is_none(unhashed: LoadedLog, site: Site) -> None:
    for at in (
        "0",
        "-1",
        "9223372036854775807",
        "1.5",
        "'x'",
        "null",
        f"{unhashed.positions[2] + 1}",
    ):
        assert site.rows("broker", f"select payload({unhashed.file_id}, {at}) is null")[0] == [
            int(at != "0")
        ]
    assert site.rows("broker", "select payload(-1, 0), payload(99999999, 0)") == [[None, None]]


@pytest.mark.slow
def test_every_interface_refuses_with_the_same_words(unhashed: LoadedLog, site: Site) -> None:
    """Datasette, `query` and the shell read by one function."""
    at = f"{unhashed.file_id}, {unhashed.positions[2]}"
    sql = f"select payload({at})"
    os.truncate(unhashed.log, unhashed.positions[20])
    message = site.refusal("broker", sql)
    assert message.startswith(f"{LOG} is shorter than it was when the database was built")
    evidence = ["--evidence", str(unhashed.log_dir)]
    asked = CliRunner().invoke(cli.cli, ["query", str(unhashed.database), "--sql", sql, *evidence])
    assert str(asked.exception) == message
    shell = CliRunner().invoke(
        cli.cli, ["shell", str(unhashed.database), *evidence], input=f"{sql};\n"
    )
    assert f"error: {message}" in shell.output
    page = site.page(f"/-/cursus/broker/record/{unhashed.file_id}/{unhashed.positions[2]}")
    assert message.split(" (")[0] in page.replace("&#39;", "'")
