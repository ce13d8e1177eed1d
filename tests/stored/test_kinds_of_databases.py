"""A database of each source and option gives the answers and refusals that its release gave."""

import json
import re
import shutil
import sqlite3
from contextlib import closing

import pytest
from support.stored_databases import KINDS, RELEASES, recorded_output_of, unpack_release

import inspect_db
from cursus.formats import timestamps
from inspect_db import diff
from inspect_db.cli.output import write_query_result
from inspect_db.failure import Failure
from inspect_db.schema import schema_objects
from inspect_db.sql import catalogue, session

AS_OF = "2027-01-01T00:00:00Z"
BEFORE_0_3 = {"244212b", "0.2.0"}
DIRECTORIES = {"directory", "hash", "orphan", "older-release", "later-release"}
#: These can have only 4 bytes of each payload. The releases searched those, and today's refuses.
CUT_PAYLOADS = {"payload-bytes", "topic"}
#: Columns of schema 2 that have another form today.
OTHER_FORM = {"built_at", "as_of", "updated_at", "detail"}
#: Its answers that were wrong for this evidence.
CORRECTED = {
    "records-internal": {"query keys_with_most_versions"},
    "older-release": {
        *("table topics", "table partitions", "table transaction_partitions"),
    },
    "orphan": {
        *("table records", "query keys_with_most_versions", "query records_of_key"),
        "query orphan_directories",
    },
}
#: One database of each schema, and those of 0.2.0 that are hardest to migrate.
SAMPLE = {("0.2.0", kind) for kind in ("topic", "orphan-report", "older-release")}
SAMPLE |= {("8a1d6e4", "payload-bytes"), ("244212b", "hash"), ("0.3.0", "incremental-archive")}


#: What the releases answered and today's schema lacks. Every other recorded value is compared.
DELETED = re.compile(
    r"""table\ (check_q\d+|cm_\w+|replayed_\w+|aggregate_events|consumer_status|dropped_partitions
        |declared_without_storage|epoch_conflicts|fenced_snapshots|file_blocks|index_findings
        |offset_regressions|offset_snapshot_items|offset_snapshots|open_transactions|producer_runs
        |persistence_unit|producer_states|record_rows|record_shapes|recovered|revision_conflicts
        |segment_sums|transaction_offsets|unreachable_runs)
    |query\ (behind_damage|commits_below_log_start|commits_beyond_log_end|committed_offsets|lag
        |declared_without_storage|fenced_snapshots|foreign_files|group_conflicts|groups|partitions
        |index_findings|offsets_moved_back|offsets_reset_by_epoch|offsets_without_registration
        |partitions_without_marker|persistence_unit|records_by_topic|revision_gaps|segments|steps
        |topics|what_a_start_does|what_is_lost)""",
    re.VERBOSE,
)
DELETED_COLUMNS = {
    "query group_lives": "disposition partition_count path position snapshots timestamp type",
    "query historical_offsets": "item_offset",
    "query keys_with_most_versions": "versions",
    "query largest_records": "bytes",
    "query offset_history": "change revision_step timestamp",
    "query orphan_directories": "files storage_partitions",
    "query records_of_key": "aggregate_version event_type file_id payload_bytes producer reachable",
    "query space": "bytes class files kind",
    "query transaction_history": "epoch kind salvage",
    "table build": "records_mode",
    "table committed_offsets": "recovered",
    "table consumer_groups": "committed_partitions floor recovered",
    "table consumer_records": "newer_version shape",
    "table historical_offsets": "item_offset",
    "table journal_frames": "epoch salvage",
    "table lifecycle_epochs": "timestamp",
    "table lifecycle_records": "canonical length log_offset log_partition timestamp",
    "table offset_revisions": "item_offset item_partition timestamp",
    "table partitions": "damaged deleted_count first_offset internal record_count segment_count",
    "table records": "deleted epoch reachable",
    "table segments": "deleted expected_next missing_offsets record_count unreachable_records",
    "table topics": "directory storage_partitions",
    "table transaction_partitions": "epoch first_open_offset open_records",
    "table transactions": "created_at epoch updated_at",
}
#: The releases whose advice a migration replaces. test_migration.py checks that.
OUTDATED_ADVICE = {"8a1d6e4", *BEFORE_0_3, "0.3.0"}


def case(pair):
    return pytest.param(*pair, marks=() if pair in SAMPLE else pytest.mark.full_size)


def answer(connection, words, capsys):
    """What `inspect-db query DATABASE WORDS --json` prints, without opening the file again."""
    name, *rest = words
    question = rest.pop() if name == "--sql" else catalogue.get_query_or_table(name)
    values = dict(word.removeprefix("-p").split("=") for word in rest)
    capsys.readouterr()
    try:
        write_query_result(session.run_query(connection, question, values), "json")
    except Failure as refusal:
        return {"refusal": str(refusal)}
    return {"rows": json.loads(capsys.readouterr().out)}


def test_every_release_has_databases():
    assert {"8a1d6e4", "244212b", "0.2.0", "0.3.0"} <= set(RELEASES)


def is_replaced(kind, name, then, now):
    """Has an answer of schema 2 deliberately changed as a whole?"""
    if not then.get("rows") and re.search("has no group|--records all", now.get("refusal", "")):
        return True  # it gave no rows where the truth was unknown
    other = "query (group_lives|space)$"
    return bool(re.match(other, name)) or name in CORRECTED.get(kind, ())


def with_live_file_first(row):
    """Releases before 0.6.0 could call the live file the copy of the orphan's."""
    if row["path"].startswith("forgotten/") and row["copy"].startswith("parcels/"):
        return row | {"path": row["copy"], "copy": row["path"]}
    return row


def as_file_of_today(row, kind):
    """The releases printed digests as bytes, and described the unpacking of an archive."""
    digests = {
        column: row[column].encode(errors="surrogateescape").hex()
        for column in ("content", "sha256")
        if row[column] is not None
    }
    unknown = ("changed_at", "ctime_ns", "device", "inode") if "archive" in kind else ()
    return row | digests | {column: None for column in unknown if column in row}


def values(said, columns):
    if "refusal" in said:
        return "refused"
    return sorted(([row[column] for column in columns] for row in said["rows"]), key=repr)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "kind"), list(map(case, KINDS)))
def test_it_gives_the_recorded_answers_and_refusals(release, kind, capsys):
    path, said = str(unpack_release(release) / f"{kind}.db"), recorded_output_of(release)[kind]
    assert len(said["answers"]) > 70
    with session.open_for_queries(path, None, {}) as connection:
        for name, then in said["answers"].items():
            if DELETED.fullmatch(name) or (release, name) == ("0.3.0", "table way_out"):
                continue
            now = answer(connection, then["words"], capsys)
            if name == "query payload_search" and kind in CUT_PAYLOADS and "refusal" in now:
                assert "has only the first 4 bytes of each" in now["refusal"]
                continue
            columns = {column for row in then.get("rows", ()) for column in row}
            columns -= {*DELETED_COLUMNS.get(name, "").split(), "unconfirmed"}
            if release in OUTDATED_ADVICE:
                columns.discard("action")
            if release == "8a1d6e4":
                if is_replaced(kind, name, then, now):
                    continue
                columns -= OTHER_FORM
            elif (kind, name) == ("older-release", "query unread") and release in BEFORE_0_3:
                # The groups that only the older release knew were missing.
                groups = {row["group_name"] for row in then["rows"]}
                now = {"rows": [row for row in now["rows"] if row["group_name"] in groups]}
            if kind == "incremental-archive":  # partitions that it omits counted as missing
                columns.discard("missing_partitions")
            if (kind, name) == ("orphan", "query copies"):
                then = {"rows": list(map(with_live_file_first, then["rows"]))}
            if name == "table files" and "rows" in then:
                then = {"rows": [as_file_of_today(row, kind) for row in then["rows"]]}
            assert values(now, sorted(columns)) == values(then, sorted(columns)), name


def refused(path):
    """The tables and views of today's schema that a database cannot answer for."""
    found = set()
    with inspect_db.open(path) as database:
        for table in schema_objects():
            try:
                database.sql(f"select count(*) from {table}")
            except Failure:
                found.add(table)
    return found


@pytest.mark.parametrize("kind", ["topic", "consumer-offsets", "consumer-report", "orphan-report"])
def test_a_migrated_part_refuses_what_a_new_build_refuses(kind, tmp_path):
    folder, old = unpack_release("0.2.0"), tmp_path / "old.db"
    old.write_bytes((folder / f"{kind}.db").read_bytes())
    with closing(sqlite3.connect(old)) as connection:
        connection.execute("create table notes as select 'mine'")
    inspect_db.build(
        folder / recorded_output_of("0.2.0")[kind]["build"].split()[0], tmp_path / "new.db"
    )
    assert refused(old) == refused(tmp_path / "new.db") > {"transactions"}
    with inspect_db.open(old) as database:
        assert database.sql("select * from notes").rows == [("mine",)]


@pytest.mark.parametrize(("release", "kind"), [case(it) for it in KINDS if it[1] in DIRECTORIES])
def test_it_does_not_differ_from_its_unchanged_directory(release, kind):
    folder = unpack_release(release)
    logs = folder / recorded_output_of(release)[kind]["build"].split()[0]
    found = diff.compare(str(folder / f"{kind}.db"), str(logs), timestamps.parse(AS_OF))
    assert not found.changes


def test_a_changed_file_of_older_storage_is_still_a_difference(tmp_path):
    logs = shutil.copytree(unpack_release("0.2.0") / "older", tmp_path / "older")
    (logs / "__consumer_offsets" / "partition_0.hwm").write_text("123456\n")
    found = diff.compare(str(unpack_release("0.2.0") / "older-release.db"), str(logs), 0)
    assert [item.key for item in found.changes] == [{"path": "__consumer_offsets/partition_0.hwm"}]
    assert any("decoded less" in note for note in found.not_compared)
