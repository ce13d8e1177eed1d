"""Names and numbers from outside: what a file system or a client may have put there."""

import csv
import io
import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support import database_help as help_

from cursus import layout
from cursus.console.display import cell_text, safe_bytes
from inspect_db.cli import output
from inspect_db.cli.program import run
from inspect_db.db.database import open_database

#: Marks a folder without topics as a log directory.
LOCK = layout.LOG_DIR_LOCK
#: Nanoseconds since 1970 that SQLite's integers do not hold, and the last that they do.
TIMES = {
    "after 2262": 2**63 + 1,
    "the last": 2**63 - 1,
    "the first": -(2**63),
    "before 1677": -(2**63) - 1,
    "far behind": 2**64 + 5,
}


@pytest.fixture
def log_dir() -> Iterator[Path]:
    """A directory on a file system that keeps any time."""
    memory = "/dev/shm"
    if not os.access(memory, os.W_OK):
        pytest.skip("no file system that keeps times outside SQLite's range")
    with tempfile.TemporaryDirectory(dir=memory) as folder:
        (Path(folder) / LOCK).touch()
        yield Path(folder)


@pytest.mark.slow
@pytest.mark.parametrize("moment", TIMES.values(), ids=TIMES)
def test_a_file_may_have_any_time(log_dir: Path, tmp_path: Path, moment: int) -> None:
    for path in (log_dir / "notes", log_dir / "orders"):
        path.mkdir() if path.name == "orders" else path.write_bytes(b"x")
        os.utime(path, ns=(moment, moment))
        assert path.stat().st_mtime_ns == moment
    target = str(tmp_path / "broker.db")
    for more in ([], ["--update"], ["--update"]):
        assert run(["build", str(log_dir), "-o", target, *more]) == 0
    clamped = max(moment, -(2**63))
    stored = clamped if clamped < 2**63 else f"{clamped:020d}"
    with closing(open_database(target)) as rows:
        assert list(rows.execute("select path, mtime_ns from files order by path"))[1:] == [
            ("notes", stored),
            ("orders", stored),
        ]
        told = list(rows.execute("select path from findings where code = 'file_time_out_of_range'"))
    outside = not -(2**63) <= moment < 2**63
    assert told == ([("notes",), ("orders",)] if outside else [])


def test_the_inventory_of_both_says_the_same_time(
    log_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (log_dir / "notes").write_bytes(b"x")
    os.utime(log_dir / "notes", ns=(2**64 + 5, 2**64 + 5))
    target = str(tmp_path / "broker.db")
    assert run(["build", str(log_dir), "-o", target]) == 0
    for source in (str(log_dir), target):
        capsys.readouterr()
        assert run(["inventory", source, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)[-1]["mtime_ns"] == 2**64 + 5


# -- names ---------------------------------------------------------------------------------


@given(st.lists(st.binary(max_size=6), min_size=2, max_size=2, unique=True))
def test_two_names_are_never_shown_as_one(names: list[bytes]) -> None:
    one, other = map(safe_bytes, names)
    assert one != other
    assert one.isprintable()
    assert cell_text(one) != cell_text(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [(b"\x85", "\x85".encode()), (b"a", b"a "), (b"\xad", "\xad".encode()), (b"\\n", b"\n")],
)
def test_names_that_were_shown_as_one(one: bytes, other: bytes) -> None:
    assert safe_bytes(one) != safe_bytes(other)


FORMULAS = ["=1+1", "+1", "-1", "@SUM(A1)", "'=1+1", " =1+1", "\uff1d1+1", "'", "''=x", "plain"]


def test_text_cells_of_csv_are_no_formulas_and_stay_different() -> None:
    out = io.StringIO()
    output.write_rows(["=name", "n"], [(name, -1) for name in FORMULAS], "csv", out)
    header, *rows = csv.reader(io.StringIO(out.getvalue()))
    assert header == ["'=name", "n"]
    assert len({row[0] for row in rows}) == len(FORMULAS)
    assert not [row for row in rows if row[0].strip()[:1] in set("=+-@\uff1d\uff0b\uff0d\uff20")]
    assert {row[1] for row in rows} == {"-1"}, "a number stays a number"


@pytest.mark.parametrize("command", ["inventory", "findings", "query"])
def test_csv_of_hostile_names(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [b"\x1b[2Jx", b"a\r\nb", b"a\\r\\nb", b"=cmd", b"'=cmd", b"\x85", b"\xc2\x85"]
    log_dir = tmp_path / "log_dir"
    log_dir.mkdir()
    (log_dir / LOCK).touch()
    for name in names:
        Path(os.fsdecode(os.fsencode(log_dir) + b"/" + name)).write_bytes(b"")
    source, more = str(log_dir), []
    if command == "query":
        source, more = str(tmp_path / "broker.db"), ["--sql", "select path from files"]
        assert run(["build", str(log_dir), "-o", source]) == 0
    capsys.readouterr()
    assert run([command, source, *more, "--csv"]) == 0
    text = capsys.readouterr().out
    assert all(line.isprintable() for line in text.split("\n"))
    rows = list(csv.DictReader(io.StringIO(text)))
    assert len({row["path"] for row in rows} - {LOCK}) == len(names)
    assert run([command, source, *more, "--json"]) == 0
    exact = {os.fsencode(row["path"]) for row in json.loads(capsys.readouterr().out)}
    assert exact - {LOCK.encode()} == set(names)


def test_an_error_shows_a_hostile_name_on_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["\x1b[31mred"], ["verdict", "a\x1b[31m\nb"], ["digest", "x\rgone"]):
        assert run(words) in {1, 2}
        assert all(line.isprintable() for line in capsys.readouterr().err.split("\n"))


# -- a database of another directory ---------------------------------------------------------


@pytest.mark.parametrize("more", [[], ["--update"]], ids=["build", "update"])
def test_a_database_of_another_directory_is_not_replaced(
    more: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    target = tmp_path / "broker.db"
    assert run(["build", str(first), "-o", str(target)]) == 0
    before = target.read_bytes()
    capsys.readouterr()
    assert run(["build", str(second), "-o", str(target), *more]) == 1
    told = capsys.readouterr().err
    assert str(first) in told
    assert str(second) in told
    assert "--force" in told
    assert target.read_bytes() == before
    assert run(["build", str(second), "-o", str(target), "--force", *more]) == 0
    with closing(open_database(str(target))) as rows:
        assert list(rows.execute("select log_dir from build")) == [(str(second),)]


@pytest.mark.slow
def test_the_same_directory_by_another_way_is_the_same(tmp_path: Path) -> None:
    source = Path(help_.log_dir("small-healthy"))
    (tmp_path / "link").symlink_to(source.parent)
    target = str(tmp_path / "broker.db")
    assert run(["build", str(source), "-o", target]) == 0
    for again in (f"{source}/", str(tmp_path / "link" / source.name), os.path.relpath(source)):
        assert run(["build", again, "-o", target]) == 0
