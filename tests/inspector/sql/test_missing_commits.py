"""A query about earlier commits says if some of them are no longer on disk."""

import apsw
import pytest
from support import database_help as help_
from support.sent_evidence import run_inspector

from inspect_db.sql.catalogue import get
from inspect_db.sql.notes.table_limits import MISSING_COMMITS
from inspect_db.sql.scope import read_query_scope


def note(rows, query, given):
    return MISSING_COMMITS.describe(rows, read_query_scope(query.bind(given)))


def day(number):
    return f"2026-01-{number:02}T00:00:00.000000000Z"


@pytest.fixture
def compacted():
    """Revision N is from day 10 + N. Group `late` has lost its first two epochs."""
    rows = apsw.Connection(":memory:")
    rows.execute(
        "create table snapshots (group_name, topic, epoch, revision, committed_at, state);"
        "create view snapshot_runs as select *, revision as first_revision, "
        "revision as last_revision, committed_at as first_committed_at from snapshots;"
        "create view _histories as select distinct group_name, topic, epoch from snapshots;"
        "create table lifecycle_records (group_name, epoch, written_at, file_id, position, topic, "
        "type as ('group_registration'));"
        "create table group_lives (group_name, epoch, topic, state, commits, began, ended,"
        " grown_from);"
        "create table findings (finding_id, code, detail, path, severity, effect);"
        "create table history_backups (backup);"
        "create table files (topic, marker_bytes);"
        "create table initial_offsets (file_id, position, topic, revision)"
    )
    kept = {("g", 1): (3, 4, 7), ("whole", 1): (1, 2), ("late", 3): (1,)}
    for (group, epoch), revisions in kept.items():
        rows.execute(
            "insert into lifecycle_records values (?, ?, ?, 0, 0, 't')", (group, epoch, day(5))
        )
        rows.executemany(
            "insert into snapshots values (?, 't', ?, ?, ?, 'live')",
            [(group, epoch, number, day(10 + number)) for number in revisions],
        )
    return rows


@pytest.mark.parametrize(
    ("group", "missing"),
    [("g", [5, 12, 14, 16]), ("whole", []), ("late", [4]), (None, [4, 5, 12, 14, 16])],
)
def test_only_a_moment_in_a_gap_gets_the_note(group, missing, compacted):
    given = {"group": group} if group else {}
    days = (4, 5, 12, 13, 14, 16, 17)
    noted = [n for n in days if note(compacted, get("offsets_at"), given | {"moment": day(n)})]
    assert noted == missing


def test_a_history_with_gaps_gets_the_note(compacted):
    history = get("offset_history")
    assert 'of group "g" are no longer on disk' in note(compacted, history, {"group": "g"})
    assert note(compacted, history, {"group": "whole"}) is None


@pytest.mark.parametrize(("hour", "noted"), [("07", False), ("09", True), ("11", False)])
def test_the_command_prints_the_note_on_stderr(hour, noted, capsys):
    """The group was registered at 08:00, and its first commit on disk is revision 8, at 10:28."""
    given = ("-p", "group=mailer", "-p", f"moment=2026-09-07T{hour}:00:00Z")
    code, out, err = run_inspector(
        capsys, "query", help_.database_of("small-healthy"), "offsets_at", *given
    )
    assert (code, "no longer on disk" in err, "no longer" in out) == (0, noted, False)
