"""After a truncation, a deletion or a restore, one offset stands for two records."""

import json

import pytest
from support.replaced_logs import Story, recover, write_expiring, write_story
from support.sent_evidence import run_inspector
from support.timed_stores import TimedStore

import inspect_db
from inspect_db.diff import compare

AS_OF = 64 * 10**18
REPLACED = [
    "group billing loses its committed offset 30 on orders/0",
    "group billing gains the committed offset 30 on orders/0",
]
#: Each story has the ranges of offsets that a restore of the backup loses, and that it gains.
STORIES = {
    "truncated": (Story("truncate"), [0, 39], [0, 99]),
    "truncated and sent again at once": (
        Story("truncate", 100, pause=0, same_payloads=True),
        *([0, 99], [0, 99]),
    ),
    "truncated, without checksums": (
        Story("truncate", 130, same_payloads=True, checksums=False),
        *([0, 129], [0, 99]),
    ),
    "recreated at once": (Story("recreate", pause=0), [0, 39], [0, 99]),
    "recreated with equal logs": (Story("recreate", 100, same_payloads=True), [0, 99], [0, 99]),
    "recreated with fewer partitions": (Story("recreate", 130, partitions=1), [0, 129], [0, 99]),
    "recreated with more partitions, without checksums": (
        Story("recreate", partitions=3, checksums=False),
        *([0, 39], [0, 99]),
    ),
    "restored in between": (Story("restore", same_payloads=True), [20, 59], [20, 99]),
}


@pytest.mark.parametrize(("story", "lost", "gained"), STORIES.values(), ids=STORIES)
def test_each_record_counts_for_the_side_that_has_it(story, lost, gained, tmp_path):
    folders = write_story(tmp_path, story)
    databases = [it.with_suffix(".db") for it in folders]
    for folder, database in zip(folders, databases, strict=True):
        inspect_db.build(folder, database, payload_bytes=1000, jobs=1)
    for a, b in (folders, databases):
        result = compare(str(a), str(b), AS_OF)
        assert [
            (it.a and it.a["ranges"], it.b and it.b["ranges"])
            for it in result.changes
            if it.subject == "records"
        ] == [([lost], None), (None, [gained])]
        assert [it.message for it in result.changes if it.subject == "offset"] == REPLACED
        topics = [it.key["topic"] for it in result.changes if it.subject == "topic"]
        assert (topics, result.not_compared) == (
            [] if story.change == "restore" else ["orders"],
            (),
        )
    with inspect_db.open(databases[0]) as database:
        rows = database.query("backup_records", backup=databases[1]).rows
        assert [row for row in rows if row[0] == "orders"] == [
            ("orders", 0, lost[1] - lost[0] + 1, *lost)
        ]
        rows = database.query("backup_offsets", backup=databases[1]).rows
        if story.change != "restore":
            assert [(row[3], row[5], row[7]) for row in rows] == [(30, 30, 1)]


def test_the_command_needs_no_payloads_to_count_them(tmp_path, capsys):
    log_dir, backup = write_story(tmp_path, Story("truncate"))
    inspect_db.build(backup, tmp_path / "b.db", jobs=1)
    code, text, _ = run_inspector(capsys, "diff", log_dir, tmp_path / "b.db")
    assert code == 3
    assert "B lacks 40 application records and 1 committed offset.\n" in text
    assert "B adds 100 application records and 1 committed offset.\n" in text
    assert "orders/0 loses 40 records: offsets 0 to 39\n" in text
    code, text, _ = run_inspector(capsys, "diff", backup, log_dir, "--json")
    changes = [it for it in json.loads(text)["changes"] if it["subject"] == "records"]
    assert (code, changes[0]["a"]["records"], changes[1]["b"]["records"]) == (3, 100, 40)


def test_an_offset_before_the_divergence_is_the_same_on_both_sides(tmp_path):
    log_dir, backup = write_story(tmp_path, Story("restore", read=20))
    assert not [
        it for it in compare(str(log_dir), str(backup), AS_OF).changes if it.subject == "offset"
    ]


def test_other_times_alone_are_a_difference_but_missing_times_are_none(tmp_path):
    log_dir, backup = write_story(tmp_path, Story("recreate", 100, same_payloads=True))
    a, b = str(log_dir / "orders"), str(backup / "orders")
    assert compare(a, b, AS_OF).sum_changes()["lacks"] == "100 application records"
    for path in (backup / "orders").glob("*.crc"):
        path.write_bytes(bytes(24))
    assert not compare(a, b, AS_OF).changes


@pytest.mark.slow
def test_a_recovery_reuses_only_the_offsets_of_later_records(tmp_path):
    """It has moved the records 10 to 39 to the offsets 0 to 29. Two new ones follow."""
    log_dir, _ = write_expiring(tmp_path)
    store = TimedStore(recover(log_dir))
    with store.running():
        store.write(100, count=2)
    changes = compare(str(log_dir), str(store.log_dir), AS_OF).changes
    assert [it.message for it in changes if it.message.startswith("orders/0 ")] == [
        "orders/0 loses 10 records: offsets 30 to 39",
        "orders/0 gains 12 records: offsets 0 to 9, 30 to 31",
        "orders/0 gets other content in 20 records: offsets 10 to 29",
    ]
