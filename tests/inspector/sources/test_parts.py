"""JSON reports and a topic folder give what they know, and refuse everything else."""

import json
import re
import shutil
import sqlite3
from functools import cache

import pytest
from support import database_help as help_
from support.browse_help import Site
from support.sent_evidence import CAPTURES, run_inspector, write_reports, write_tar, write_zip

import inspect_db
from inspect_db.datasette import server
from inspect_db.failure import Failure
from inspect_db.sql.catalogue import named_queries

SMALL = "small-healthy"
MISSING_DATA_MESSAGE = "so it does not include .* Build one from the whole log directory"
PATH = "(select path from files as f where f.file_id = t.file_id)"
#: What docs/spec/manifest.md, section 8.2, puts into the reports, and what follows from it.
REPORTED = {
    "files": "path, kind, class, type, topic, partition, base_offset, size, mtime_ns "
    "from files where kind in ('segment_log', 'deleted_log')",
    "topics": "topic, declared, partitions_on_disk, segments from topics",
    "partitions": "topic, partition, base_offset, log_start, hwm_checkpoint, live_segments, "
    "deleted_segments from partitions",
    "segments": f"{PATH}, topic, partition, base_offset, state, active, size, first_offset, "
    "last_offset from segments as t",
    "inventory": "* from inventory",
    "consumer_records": f"{PATH}, log_partition, log_offset, state, disposition, type "
    "from consumer_records as t",
    "lifecycle_records": "group_name, epoch, type, topic, partition_count, state, disposition, "
    "content from lifecycle_records",
    "snapshots": "group_name, topic, epoch, revision, state, disposition, disputed, content "
    "from snapshots",
    "offset_history": "group_name, topic, partition, epoch, revision, committed_offset, path "
    "from offset_history",
    "initial_offsets": "topic, partition, revision, committed_offset from initial_offsets",
    "consumer_groups": "group_name, state, disputed, topic, partition_count, epoch, next_epoch "
    "from consumer_groups",
    "group_lives": "group_name, epoch, topic, state, commits from group_lives",
    "consumer_lag": "group_name, topic, partition, committed_offset, log_start, log_end, lag, "
    "place from consumer_lag",
}


@cache
def reports(name):
    return write_reports(help_.log_dir(name), help_.temporary_folder("cursus-reports-"))


@cache
def build_database(*paths):
    target = help_.temporary_folder("cursus-parts-") / "part.db"
    inspect_db.build(paths, target, payload_bytes=0)
    return target


def select_sorted(database, sql):
    return sorted(help_.rows(database, f"select {sql}"), key=repr)


def select_columns(rows, columns):
    return sorted(([row[name] for name in columns] for row in rows), key=repr)


def compare_query_results(part, whole, row_filter=lambda row: True):
    """Compare every named query that ``part`` answers. Return the names of these queries."""
    sample_values = {"key": "quote-0001", "group": "billing", "moment": "2026-09-08", "text": "a"}
    answered = set()
    with inspect_db.open(part) as partial_db, inspect_db.open(whole) as whole_db:
        for name, query in named_queries().items():
            values = {
                it.name: sample_values.get(it.name, whole) for it in query.parameters if it.required
            }
            try:
                rows = partial_db.query(name, **values).dicts()
            except Failure as refusal:
                assert re.search(f"{MISSING_DATA_MESSAGE}|needs payloads", str(refusal)), name  # noqa: PT017
                continue
            answered.add(name)
            if name in {"findings_by_code", "recovery_steps"} or "limit" in query.sql:
                continue
            expected = list(filter(row_filter, whole_db.query(name, **values).dicts()))
            assert len(rows) == len(expected), name
            for row in expected if name == "offset_losses" else ():
                # Reports lack the epochs of topics, so they show only the group's deletion.
                row["cause"] = re.sub("^topic_.*", "group_deleted", row["cause"])
            columns = [key for key in (rows or [{}])[0] if any(it[key] for it in rows)]
            columns = [key for key in columns if key != "position"]
            assert select_columns(rows, columns) == select_columns(expected, columns), name
    return answered


# -- reports -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("name", [it for it in CAPTURES if "legacy" not in it])
def test_the_reports_of_a_capture_give_the_tables_of_its_directory(name):
    part, whole = build_database(*reports(name)), help_.database_of(name)
    for subject, sql in REPORTED.items():
        assert select_sorted(part, sql) == select_sorted(whole, sql), subject
    assert {"offset_history", "orphan_directories"} <= compare_query_results(part, whole)
    assert select_sorted(part, "verdict from build") == [("undetermined",)]


def test_the_reports_of_the_original_broker_are_read(capsys):
    folder = help_.ROOT / SMALL
    part = build_database(folder / "inventory.json", folder / "orphans.json")
    assert select_sorted(part, REPORTED["snapshots"]) == select_sorted(
        help_.database_of(SMALL), REPORTED["snapshots"]
    )
    with inspect_db.open(part) as database:
        (stored,) = database.sql("select inventory from build").rows[0]
    assert stored == (folder / "inventory.json").read_bytes()


@pytest.mark.slow
def test_one_report_knows_only_its_part(tmp_path):
    logs = shutil.copytree(help_.log_dir(SMALL), tmp_path / "logs")
    shutil.copytree(logs / "visits", logs / "stray")
    _, records, orphans = write_reports(logs, tmp_path / "reports")
    inspect_db.build(logs, tmp_path / "whole.db")
    assert "offset_history" in compare_query_results(build_database(records), tmp_path / "whole.db")
    assert "orphan_directories" in compare_query_results(
        build_database(orphans), tmp_path / "whole.db"
    )
    both = compare_query_results(build_database(records, orphans), tmp_path / "whole.db")
    assert {"offset_history", "orphan_directories"} <= both
    assert select_sorted(build_database(orphans), "topic, files from orphan_directories") == [
        ("stray", None)
    ]
    assert select_sorted(build_database(records), "distinct place from committed_offsets") == [
        (None,)
    ]
    for part, absent in ((records, "segments"), (orphans, "offset_history")):
        with pytest.raises(sqlite3.OperationalError, match=MISSING_DATA_MESSAGE):
            select_sorted(build_database(part), f"count(*) from {absent}")


@pytest.mark.parametrize(
    "sql",
    [
        "select count(*) from records",
        "select * from transactions",
        "select * from damage",
        "select topic from partitions where topic in (select topic from producers)",
        "select count(*) from offset_history where committed_at >= '2026'",
        "select sum(unread) from consumer_lag",
        "select * from topics where cleanup_policy = 'compact'",
    ],
)
def test_sql_that_needs_more_says_so(capsys, sql):
    code, out, err = run_inspector(capsys, "query", build_database(*reports(SMALL)), "--sql", sql)
    assert (code, out) == (1, "")
    assert re.match(
        f"error: This database was built from JSON reports, {MISSING_DATA_MESSAGE}", err
    )


@pytest.mark.slow
def test_reports_as_powershell_saves_and_zips_them(tmp_path, capsys):
    write_reports(help_.log_dir("damaged-cut-at-4096"), tmp_path / "ticket", "utf-16")
    sent = write_zip(tmp_path / "ticket.zip", {"case/17": tmp_path / "ticket"})
    for source in (tmp_path / "ticket", tmp_path / "ticket/orphans.json", sent):
        code, out, _ = run_inspector(capsys, "verdict", source)
        assert code == 6
        assert out.startswith("UNDETERMINED: the evidence is only a part")
        assert "truncated record payload" in out
        assert not re.search("passed|clean|complete|safe", out, re.IGNORECASE)
    assert run_inspector(capsys, "build", sent, "-o", tmp_path / "r.db")[0] == 0
    assert select_sorted(tmp_path / "r.db", "log_dir from build") == [(f"{sent}/case/17",)]
    for word in ("findings", "inventory"):
        assert run_inspector(capsys, word, tmp_path / "r.db") == run_inspector(capsys, word, sent)
    assert run_inspector(capsys, "digest", tmp_path / "r.db")[0] == 0
    assert (
        "reports contain no records"
        in run_inspector(capsys, "salvage", sent, "-o", tmp_path / "s")[2]
    )


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda text: "", "the file is empty"),
        (lambda text: text[:5000], "not a report of `cursus-storage`: line"),
        (lambda text: "{}", 'has either "topics" or "records"'),
        (lambda text: text.replace('"size": ', '"size": -', 1), "segments[0].size"),
        (lambda text: text.replace('"id": 1', '"id": 0', 1), "partition 0 is listed 2 times"),
        (lambda text: text.replace('"offset": ', '"offset": 1' + "0" * 20, 1), "64 bits"),
        (lambda text: text.replace('"billing"', '"other"'), "different consumer records"),
    ],
)
def test_a_bad_report_is_refused(tmp_path, capsys, change, reason):
    inventory, records, _ = reports(SMALL)
    (tmp_path / "inventory.json").write_text(change(inventory.read_text()))
    code, _, err = run_inspector(
        capsys, "build", tmp_path / "inventory.json", records, "-o", tmp_path / "x"
    )
    assert code == 1
    assert reason in err
    assert not (tmp_path / "x").exists()


def test_records_of_an_unknown_version_give_no_groups(tmp_path):
    text = reports(SMALL)[0].read_text().replace('"version": 1', '"version": 9', 1)
    (tmp_path / "inventory.json").write_text(text)
    with inspect_db.open(build_database(tmp_path / "inventory.json")) as database:
        assert "cannot read a record" in database.judgement.findings[1].message
        with pytest.raises(Failure, match=MISSING_DATA_MESSAGE):
            database.query("group_lives")


# -- one topic -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", [SMALL, "damaged-zero-sector", "damaged-missing-segment"])
def test_a_topic_folder_gives_the_records_and_the_damage_of_its_topic(name):
    case = json.loads((help_.ROOT / name / "expected.json").read_text())
    topic = (case.get("fault") or {"file": "orders"})["file"].partition("/")[0]
    part, whole = build_database(help_.log_dir(name) / topic), help_.database_of(name)
    sql = f"path, position, record_offset, state, key from records where topic = '{topic}'"
    assert select_sorted(part, sql) == select_sorted(whole, sql) != []
    answered = compare_query_results(
        part, whole, lambda row: (row.get("topic") or row["path"].partition("/")[0]) == topic
    )
    assert {"damage", "records_of_key"} <= answered
    assert not {"unread", "open_transactions", "files_to_back_up"} & answered
    sql = f"code, path, position from findings where path glob '{topic}/*' and step <> 4"
    assert select_sorted(part, sql) == select_sorted(whole, sql)
    assert select_sorted(part, "verdict from build") == [("undetermined",)]
    assert select_sorted(part, f"code from findings where path not glob '{topic}*'") == []


def test_the_offsets_topic_alone_gives_the_groups():
    part = build_database(help_.log_dir(SMALL) / "__consumer_offsets")
    sql = "group_name, topic, partition, committed_offset, committed_at from committed_offsets"
    assert select_sorted(part, sql) == select_sorted(help_.database_of(SMALL), sql)
    assert select_sorted(part, "distinct place, unread from committed_offsets") == [(None, None)]


@pytest.mark.slow
@pytest.mark.parametrize("name", [SMALL, "damaged-older-offsets", "group-topic-gone"])
def test_the_offsets_topic_alone_is_not_compared_with_a_missing_manifest(name, capsys):
    def codes(path):
        return {
            item["code"]
            for item in json.loads(run_inspector(capsys, "findings", path, "--json")[1])
        }

    logs = help_.log_dir(name)
    alone = codes(logs / "__consumer_offsets")
    assert alone - (codes(logs) - {"group_topic_missing"}) == {"only_one_topic"}
    stored = select_sorted(build_database(logs / "__consumer_offsets"), "code from findings")
    assert {code for (code,) in stored} == alone


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be", "utf-32"])
def test_a_report_that_is_cut_inside_a_character_ends_too_early(encoding, tmp_path, capsys):
    (sent := tmp_path / "cut.json").write_bytes('{"topics": [{"name": "é'.encode(encoding)[:-1])
    code, _, err = run_inspector(capsys, "findings", sent)
    assert code == 1
    assert "ends too early" in err
    assert "save" not in err


def test_a_topic_is_salvaged_under_any_name_but_never_as_complete(tmp_path, capsys):
    logs = help_.log_dir(SMALL)
    run_inspector(capsys, "salvage", logs, "--topic", "visits", "-o", tmp_path / "whole")
    expected = {item.name: item.read_bytes() for item in (tmp_path / "whole").glob("*.jsonl")}
    forms = [
        logs / "visits",
        shutil.copytree(logs / "visits", tmp_path / "visits (1)"),
        write_tar(tmp_path / "named.tar", {"var/lib/cursus/visits": logs / "visits"}),
        write_tar(tmp_path / "bare.tar", {".": logs / "visits"}),
    ]
    for number, source in enumerate(forms):
        out = tmp_path / str(number)
        code, _, err = run_inspector(capsys, "salvage", source, "-o", out)
        assert code == 3
        assert "only the directory of topic visits was read" in err
        assert {item.name: item.read_bytes() for item in out.glob("*.jsonl")} == expected != {}
        assert not json.loads((out / "salvage.json").read_text())["complete"]


def test_nothing_is_written_beside_a_topic_of_a_log_directory(capsys):
    logs = help_.log_dir(SMALL)
    for word in ("build", "salvage"):
        assert (
            "inside the log directory"
            in run_inspector(capsys, word, logs / "visits", "-o", logs / "x")[2]
        )


# -- pages ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("part", ["inventory", "records", "orphans", "topic"])
def test_every_page_answers_or_says_what_it_lacks(tmp_path, part):
    source = dict(zip(("inventory", "records", "orphans"), reports(SMALL), strict=True)).get(part)
    evidence = {}
    if source is None:
        source = evidence["part"] = write_tar(
            tmp_path / "t.tar", {"visits": help_.log_dir(SMALL) / "visits"}
        )
    with server.open_or_build([str(source)], None) as path:
        site = Site({"part": path}, evidence)
        waiting, seen = ["/-/cursus/part"], {}
        while waiting:
            address = waiting.pop()
            shape = re.sub(r"\d+|(?<=group/)[^.]+|(?<=topic/)[^/.]+|(?<==)[^&]+", "", address)
            if shape in seen:
                continue
            answer = site.get(address)
            seen[shape] = answer.text
            assert answer.status_code == 200 or re.search(MISSING_DATA_MESSAGE, answer.text), (
                address
            )
            assert not re.search("JSON path|will not start|inspect-db-private", answer.text), (
                address
            )
            if address.startswith("/-/cursus/"):
                waiting += re.findall(r'href="(/(?:-/cursus/)?part[^"#&]*)', answer.text)
        assert "whether a broker starts" in seen["/-/cursus/part"].lower()
        assert re.search(MISSING_DATA_MESSAGE, site.get("/part/transactions").text)
        assert re.search(MISSING_DATA_MESSAGE, site.refusal("part", "select * from journal_frames"))
        if part == "inventory":
            sql = "select count(*) from snapshots where committed_at >= '2026'"
            assert "not include values for the column committed_at" in site.refusal("part", sql)
        assert ("/-/cursus/part/group/" in seen) == (part in {"inventory", "records"})
        if part == "topic":
            sql = "select length(payload(file_id, position)) = payload_bytes from records limit 1"
            assert site.rows("part", sql) == [[1]]
