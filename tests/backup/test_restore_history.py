"""``cursus replace`` records each restore, and the inspector shows it. The record only informs."""

import csv
import errno
import io
import json
import os
import re
import shlex
from datetime import UTC, datetime
from html import unescape
from pathlib import Path
from unittest.mock import ANY

import pytest
from support.browse_help import Site
from support.database_help import rows
from support.replaced_directories import WHOLE, files, here, made, replace
from support.rides import translating

from cursus.backup import restore_line
from cursus.backup.staging import back_up
from cursus.cli import storage
from cursus.evidence.fs.files import EvidenceFile
from cursus.formats.history import MAX_BYTES
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures

NAME = "restores+history.jsonl"
LAST_WRITE, RESTORED = "2026-03-01T02:40:08", "2026-03-02T10:00:00"


@pytest.fixture(autouse=True)
def times(here, monkeypatch):
    monkeypatch.setattr(restore_line, "read_clock", lambda: datetime(2026, 3, 2, 10, tzinfo=UTC))
    # These records have no times of their own, so those of their files count.
    for path in (Path("backup/SHA256SUMS+backup"), *Path("backup").glob("*/*.crc")):
        path.unlink()
    for log in Path("backup").glob("*/*.log"):
        os.utime(log, (0, datetime(2026, 3, 1, 2, 40, 8, tzinfo=UTC).timestamp()))


def restore(source, archive):
    status, said = replace("--log-dir=log", f"--with={source}", f"--archive={archive}", "--execute")
    assert status == 0, said


def list_archives():
    assert not run(["build", "log", "-o", "a.db"])
    found = rows(Path("a.db"), "select archive from restores order by position")
    return [it and os.path.basename(it) for (it,) in found]


def ask(capsys, name, *parameters):
    capsys.readouterr()
    assert not run(["query", "a.db", name, "--csv", *(f"-p{it}" for it in parameters)])
    printed, notes = capsys.readouterr()
    return list(csv.DictReader(io.StringIO(printed))), notes


@pytest.mark.slow
def test_the_file_lists_the_restores_that_have_led_to_its_directory(here):
    assert replace(*WHOLE)[0] == 0
    assert json.loads(Path("log", NAME).read_text().splitlines()[-1]) == {
        "restored_at": f"{RESTORED}Z",
        "went_back_to": f"{LAST_WRITE}Z",
        "source": f"{here}/backup",
        "archive": f"{here}/archive",
        "kind": "restore",
        "by": ANY,
        "moved_groups": 0,
    }
    back_up("log", "later")
    restore("later", "second")
    assert list_archives() == ["archive", "second"]
    restore("backup", "third")
    assert list_archives() == ["third"]
    assert replace("--log-dir=log", "--archive=fourth", "--execute")[0] == 0
    assert (os.path.exists(f"log/{NAME}"), os.path.exists(f"fourth/{NAME}")) == (False, True)
    restore("backup", "fifth")
    assert list_archives() == [None]


def test_the_reports_and_the_comparison_do_not_see_the_file(capfd):
    def report():
        capfd.readouterr()
        for words in ("manifest inspect", "consumer-metadata inspect", "orphan inspect"):
            assert storage.main([*words.split(), "--log-dir", "log"]) == 0
        return capfd.readouterr()

    assert replace(*WHOLE)[0] == 0
    assert not run(["diff", "log", "backup"])
    with_file = report()
    os.remove(f"log/{NAME}")
    assert report() == with_file


@pytest.mark.slow
def test_only_an_answer_from_the_undone_span_has_the_note_and_its_command_works(capsys):
    archive = "it's $(here) <b>"
    restore("backup", archive)
    list_archives()
    for since, until, is_noted in (
        ("2026-02-01", "2026-03-01T02:40:07Z", False),
        ("2026-03-02T10:00:01Z", "2026-04-01", False),
        ("2026-03-01T12:00Z", "2026-03-01T13:00Z", True),
    ):
        span = f"since={since}", f"until={until}"
        for notes in (ask(capsys, it, *span)[1] for it in ("written_between", "timeline")):
            assert notes.count("a restore has undone") == is_noted
    assert "a restore has undone" in ask(capsys, "records_of_key", "key=gone")[1]
    assert run(["query", "a.db", "group_lives", "-pgroup=gone"])
    assert re.search("no group 'gone'.*a restore has undone", capsys.readouterr().err, re.DOTALL)
    (event,), _ = ask(capsys, "timeline", "kind=restore")
    assert (event["at"][:19], event["event"]) == (RESTORED, "restore")
    _, notes = ask(capsys, "offset_losses")
    assert f"from {LAST_WRITE}Z to {RESTORED}Z" in notes
    assert not run(shlex.split(re.search("`inspect-db (.*)`", notes)[1]))
    assert rows(
        Path("before-2026-03-02T100000Z.db"), "select count(*) from records where topic = 'orders'"
    ) == [(5,)]

    site = Site({"a": Path("a.db")})
    overview, timeline = site.page("/-/cursus/a"), site.page("/-/cursus/a/timeline")
    assert all("Backup restored" in it and "<b>" not in it for it in (overview, timeline))
    assert archive in unescape(overview)
    rules = {"databases": {"a": {"tables": {"files": {"allow": False}}}}}
    private = Site({"a": Path("a.db")}, metadata=rules)
    for path in ("/-/cursus/a", "/-/cursus/a/timeline", "/-/cursus/a/topic/orders"):
        assert "$(here)" not in private.get(path).text


@pytest.mark.slow
def test_a_recovery_keeps_the_earlier_restores_and_has_undone_no_record(capsys, monkeypatch):
    assert replace(*WHOLE)[0] == 0
    with translating():
        assert not run(["recover", "log", "-o", "new"])
    monkeypatch.setattr(restore_line, "read_clock", lambda: datetime(2026, 3, 3, tzinfo=UTC))
    restore("new", "second")
    assert list_archives() == ["archive", "second"]
    events, _ = ask(capsys, "timeline", "until=2026-04-01")
    assert sorted(it["event"] for it in events) == ["recovery", "restore"]
    before = "since=2026-01-01", "until=2026-02-01"
    assert "/archive -o " in ask(capsys, "offsets_at", "moment=2026-03-01T12:00Z")[1]
    assert "has dropped all earlier commits" in ask(capsys, "timeline", *before)[1]
    assert "recovery" not in ask(capsys, "written_between", *before)[1]


def line(**changes):
    fields = {"restored_at": "2026-01-02T00:00:00Z", "went_back_to": None}
    return json.dumps(fields | {"source": "/a", "archive": "/b"} | changes).encode() + b"\n"


DAMAGE = [
    *(b"\0" * 50, b"\xff\xfe", line()[:-9], b"[" * 100_000, b"x" * (MAX_BYTES + 1), b"null\r\n"),
    *(line(archive="--help"), line(source="/\ud800"), line(archive="/\0"), line(source=1)),
    *(line(restored_at="0001-01-01T00:00:00+01:00"), line(went_back_to="2026-01-01T00:00:00")),
]


@pytest.mark.slow
@pytest.mark.parametrize("damage", [b"\n".join(DAMAGE[5:] + DAMAGE[:4]), *DAMAGE[2:5:2]], ids=len)
def test_a_damaged_file_stops_nothing_and_hides_no_later_restore(damage, capsys):
    assert replace(*WHOLE)[0] == 0
    back_up("log", "later")
    for folder in ("log", "later"):
        os.chmod(f"{folder}/{NAME}", 0o600)
        Path(folder, NAME).write_bytes(damage)
    assert list_archives() == []
    assert f"warning: {NAME} is damaged" in capsys.readouterr().err
    assert not run(["verdict", "log", "--strict"])
    assert storage.main(["backup", "validate", "--log-dir", "later"]) == 0
    restore("later", "second")
    assert list_archives() == ["second"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["sector", os.mkfifo, os.mkdir, lambda it: os.symlink("/", it)])
def test_a_source_needs_no_readable_file(fault, monkeypatch):
    def fail(file, *arguments, real=EvidenceFile.pread):
        if os.readlink(f"/proc/self/fd/{file._fd}").endswith(f"backup/{NAME}"):
            raise OSError(errno.EIO, "Input/output error")
        return real(file, *arguments)

    Path("backup", NAME).unlink()
    if fault == "sector":
        Path("backup", NAME).write_bytes(line())
        monkeypatch.setattr(EvidenceFile, "pread", fail)
    else:
        fault(f"backup/{NAME}")
    assert replace(*WHOLE)[0] == 0
    assert list_archives() == ["archive"]


def test_an_update_follows_the_file():
    assert replace(*WHOLE)[0] == 0
    assert list_archives() == ["archive"]
    for content, count in ((line(later=1) * 3, 3), (None, 0)):
        os.remove(f"log/{NAME}")
        if content:
            Path("log", NAME).write_bytes(content)
        assert not run(["build", "log", "-o", "a.db", "--update"])
        assert rows(Path("a.db"), "select count(*) from restores") == [(count,)]


@pytest.mark.slow
def test_a_redacted_case_has_no_path_of_the_machine():
    restore("backup", "shelf-seven")
    assert not run(["fixture", "new", "log", "case", "--redact"])
    assert not [it for it, (data, _) in files("case").items() if b"shelf-seven" in data]
    assert not list(Path("case").rglob(NAME))
