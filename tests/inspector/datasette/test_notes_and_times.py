"""Pages fold the notes that do not change an answer, and show times to the second."""

import re
import subprocess
from urllib.parse import urlencode

import pytest
from support import replaced_directories
from support.browse_help import Site, site

import inspect_db
from inspect_db.datasette.filters import render_note
from inspect_db.sql.notes.table_limits import HistoryNote, IncompleteNote, fold_unrelated_notes

FIRST = 'group "<b>" has a long name, which fills the first sentence.'
MORE = "More follows. " * 8 + "That is all."
TIME = "2026-09-08T08:00:00.123456789Z"


def test_only_its_data_keeps_a_note_open():
    folded = render_note(IncompleteNote(f"{FIRST} {MORE}"), None)
    assert folded == (
        '<details class="cursus-note"><summary>Group &#34;&lt;b&gt;&#34; has a long name, which '
        f"fills the first sentence.</summary> {MORE}</details>"
    )
    assert "<details" not in render_note(IncompleteNote(f"{FIRST} {MORE}", misleads=True), None)
    assert "<details" not in render_note(FIRST, None)
    history = HistoryNote.of(f"{FIRST} {MORE}", "Add backups.")
    both = fold_unrelated_notes([history, history.add_consequence("An offset can be too low.")])
    assert ["<details" in render_note(note, None) for note in both] == [True, False]


@pytest.mark.parametrize(("name", "stays_open"), [("offsets_at", True), ("offset_history", False)])
def test_missing_commits_stay_visible_where_they_change_the_answer(name, stays_open):
    path = f"/small-healthy/query-{name}?group=mailer&moment=2026-09-07T09:00:00Z"
    start = 'role="note">' if stays_open else "<summary>"
    assert f"{start}Earlier revisions" in site("small-healthy").page(path)


def test_a_command_stays_in_one_piece():
    command = "inspect-db build '/srv/backups of the shop/no. 1' -o a.db"
    folded = render_note(f"run `{command}`. {MORE}", None).unescape()
    assert f"<summary>Run <code>{command}</code>. More" in folded.replace("</summary>", "")


@pytest.mark.slow
def test_the_note_on_a_restore_is_never_folded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    replaced_directories.publish("log", "orders", 3, create=True)
    subprocess.run(["cp", "-a", "log", "backup"], check=True)
    replaced_directories.publish("log", "orders", 2)
    words = ("--log-dir", "log", "--with", "backup", "--archive", "old", "--execute")
    assert replaced_directories.replace(*words)[0] == 0
    inspect_db.build("log", "a.db", jobs=1)
    served = Site({"a": tmp_path / "a.db"})
    for path in ("/a/query-offset_losses", "/a/offset_history", "/-/cursus/a/timeline"):
        (note,) = re.findall('<p class="cursus-note misleads".*?</p>', served.page(path))
        assert "A restore has undone" in note
        assert f"<code>inspect-db build {tmp_path}/old -o before-" in note


@pytest.mark.parametrize(
    ("column", "is_time"), [("latest", True), ("committed_at", True), ("key", False)]
)
def test_a_time_is_shortened_unless_a_user_wrote_it(column, is_time):
    asked = urlencode({"sql": f"select '{TIME}' as {column}"})
    page = site("small-healthy").page(f"/small-healthy?{asked}")
    assert ('08:00:00<span class="fraction">.123456789</span>Z' in page) == is_time
