"""If a limit or a known loss cuts the answer of any named query, a note says so."""

import shutil
from collections import Counter
from functools import cache

import pytest
from support import database_help as help_
from support.browse_help import Site
from support.sent_evidence import run_inspector

import inspect_db
from inspect_db.sql.catalogue import named_queries
from inspect_db.syntax.lexer import words_of

SHOP = "shop-killed"
LOGS = "[co]*/*.log"
#: These queries describe the files and the start as they are, so a loss changes their answers.
OF_THE_PRESENT = {
    "never_received",  # its rows are the losses
    *("changed_files", "checkpoints", "copies", "damage", "files_to_back_up", "findings_by_code"),
    *("other_files", "recovery_actions", "recovery_steps", "segment_seams", "topic_drift"),
    *("aggregate_gaps", "producer_gaps", "orphan_directories", "orphan_contents"),
}


@cache
def database(harmed=None):
    """The shop, or a copy with zeros in the middle of every file that matches ``harmed``."""
    folder = help_.temporary_folder("cursus-cuts-")
    log_dir = shutil.copytree(help_.log_dir(SHOP), folder / "data")
    for path in log_dir.glob(harmed) if harmed else ():
        data = path.read_bytes()
        path.chmod(0o600)
        path.write_bytes(data[: len(data) // 2].ljust(len(data), b"\0"))
    inspect_db.build(log_dir, folder / "a.db", payload_bytes=4096)
    return folder / "a.db"


@cache
def required():
    """A new query with another required parameter needs a value here."""
    ((key,),) = help_.rows(database(), "select max(key) from records where topic = 'orders'")
    names = {"group": "archiver", "topic": "orders", "key": key, "text": "refund"}
    return names | {"moment": "2100-01-01T00:00:00Z", "backup": str(database())}


@cache
def run_named_query(path, name, **arguments):
    needed = {
        it.name: required()[it.name] for it in named_queries()[name].parameters if it.required
    }
    with inspect_db.open(path, path.with_name("data")) as opened:
        return opened.query(name, **needed | arguments)


@pytest.mark.slow
@pytest.mark.parametrize("harmed", ["__consumer_offsets/*.log", LOGS, "*.journal"])
def test_every_answer_that_a_loss_changes_has_a_new_note(harmed):
    changed, silent = [], []
    for name in named_queries().keys() - OF_THE_PRESENT:
        whole, cut = run_named_query(database(), name), run_named_query(database(harmed), name)
        if Counter(whole.rows) - Counter(cut.rows):
            changed.append(name)
            new = " ".join(set(cut.notes) - set(whole.notes))
            in_rows = any(row.get("doubt") for row in cut.dicts())
            silent += [name] * (
                not (in_rows or "because of a problem" in new or "cannot cover" in new)
            )
    assert len(changed) > 3
    assert silent == []


@pytest.mark.slow
def test_a_loss_elsewhere_gets_no_note():
    for harmed, name, arguments in (
        (LOGS, "timeline", {}),
        (LOGS, "offset_history", {}),
        (LOGS, "keys_with_most_versions", {"topic": "payments"}),
        ("__consumer_offsets/*.log", "keys_with_most_versions", {"topic": "payments"}),
        ("*.journal", "group_lives", {}),
    ):
        assert (
            run_named_query(database(harmed), name, **arguments).notes
            == run_named_query(database(), name, **arguments).notes
        )


@pytest.mark.slow
def test_a_loss_in_the_other_database_is_named():
    found = run_named_query(
        database(), "backup_offsets", backup=str(database("__consumer_offsets/*.log"))
    )
    assert [note[:67] for note in found.notes] == [
        "backup: this list may be incomplete. It may be missing commits and "
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", named_queries())
def test_every_limit_is_a_parameter_that_gets_a_note(name):
    query = named_queries()[name]
    words, depth = words_of(query.sql), 0
    for at, word in enumerate(words):
        depth += (word == "(") - (word == ")")
        assert depth or word != "limit" or words[at + 1 :] == [":limit"], "a hidden limit"
    if ":limit" not in words:
        return
    whole = run_named_query(database(), name, limit=10**6)
    count = len(whole.rows)
    assert count > 3
    assert f"first 3 of {count:,} rows" in run_named_query(database(), name, limit=3).notes[0]
    for answer in (whole, run_named_query(database(), name, limit=count)):
        assert not any("parameter limit" in note for note in answer.notes)
    assert ("only the 100 largest" in str(whole.notes)) == (name == "largest_records")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harmed", "name", "words"),
    [
        (None, "timeline", "the first 20 of 738 rows"),
        ("__consumer_offsets/*.log", "group_lives", "may be missing commits and epochs"),
    ],
)
def test_csv_has_the_note_and_a_name_that_warns(harmed, name, words, capsys):
    code, out, err = run_inspector(capsys, "query", database(harmed), name, "--csv")
    assert (code, words in " ".join(err.split()), "note" in out) == (0, True, False)
    headers = Site({"a": database(harmed)}).get(f"/a/query-{name}.csv?_size=max").headers
    assert words in headers["cursus-note"]
    assert f"incomplete-{name}.csv" in headers["content-disposition"]


def test_a_user_who_may_not_view_the_losses_still_gets_the_answer():
    rules = {"databases": {"a": {"tables": {"damage": {"allow": False}}}}}
    closed = Site({"a": database("__consumer_offsets/*.log")}, metadata=rules)
    found = closed.json("/a/query-group_lives.json")
    assert found["rows"]
    assert "because of a problem" not in str(found.get("notes"))


def test_a_search_says_what_it_does_not_read():
    page = Site({"a": database()}).page("/-/cursus/a/search?q=nowhere")
    assert "Not searched: the snapshots of aggregates, and the metadata and event types" in page
    assert any("snapshots" in it for it in run_named_query(database(), "payload_search").notes)


@pytest.mark.slow
def test_a_named_query_notes_a_loss_in_a_table_that_it_reads():
    with inspect_db.open(help_.database_of("damaged-missing-segment")) as opened:
        notes = opened.query("largest_records").notes
    assert [note[:27] for note in notes if "findings_by_code" in note] == [
        "this list may be incomplete"
    ]
