"""The reports of upstream's `cursus-storage` of January 2027 agree with the workloads' ledgers."""

import json
import re

import pytest
from support.browse_help import Site
from support.sent_evidence import run_inspector
from support.upstream_logs import UPSTREAM, read_truth

import inspect_db

CLEAN = UPSTREAM / "jan02-clean/upstream"
REPORTED = sorted(it.parent.name for it in UPSTREAM.glob("*/upstream"))
LIKE_A_MARKER = (
    "invalid consumer metadata payload at record offset {}: "
    "invalid character '_' looking for beginning of value"
)


def open_reports(source, folder):
    inspect_db.build(source, folder / "reports.db")
    return inspect_db.open(folder / "reports.db")


def list_problems(source, capsys):
    findings = json.loads(run_inspector(capsys, "findings", source, "--json")[1])
    return [item for item in findings if item["severity"] != "info"]


@pytest.fixture
def edited(tmp_path):
    """Return a function that saves the backup validation of `jan02-clean` after a change."""

    def save(change):
        report = json.loads((CLEAN / "backup-validate.json").read_bytes())
        change(report, report["inventory"]["consumer_metadata_records"])
        (tmp_path / "sent.json").write_text(json.dumps(report))
        return tmp_path / "sent.json"

    return save


@pytest.mark.parametrize(
    ("name", "file"),
    [
        *((name, "") for name in REPORTED),
        ("jan02-clean", "consumer-records.json"),
        ("jan02-timed", "backup-validate.json"),
    ],
)
def test_the_committed_offsets_are_those_of_the_ledger(name, file, tmp_path):
    with open_reports(UPSTREAM / name / "upstream" / file, tmp_path) as database:
        rows = database.sql(
            "select group_name, topic || '/' || partition, committed_offset from committed_offsets"
        ).rows
        codes = {item.code for item in database.judgement.findings}
    commits = read_truth(name)["commits"]
    assert set(map(tuple, rows)) == {
        (group, *item) for group, offsets in commits.items() for item in offsets.items()
    }
    problems = {"undeclared_persisted_topic", "reported_problem"} if "orphan" in name else set()
    assert codes == {"only_reports", *problems}


def test_the_fleet_names_the_problem_that_the_reports_show(capsys):
    _, out, _ = run_inspector(capsys, "fleet", "verdict", UPSTREAM / "jan02-orphan/upstream")
    assert "undeclared_persisted_topic in orders.bak" in out


def test_a_group_on_two_topics_has_its_lag_and_a_note(tmp_path, capsys):
    log_ends = read_truth("jan02-clean")["offsets_before_stop"]
    records = sum(map(int, re.findall(r"leo=(\d+)", log_ends["orders"] + log_ends["audit"])))
    committed = sum(read_truth("jan02-clean")["commits"]["both"].values())
    sql = "select sum(lag) from consumer_lag where group_name = 'both'"
    with open_reports(CLEAN, tmp_path) as database:
        assert database.sql(sql).rows == [(records - committed,)]
        assert not database.query("groups_of_missing_topics").rows
    assert "and no others: both." in run_inspector(capsys, "query", CLEAN, "--sql", sql)[2]


def test_the_unused_records_are_those_of_upstreams_metric(tmp_path):
    with open_reports(CLEAN, tmp_path) as database:
        assert len(database.query("orphan_consumer_records").rows) == 35
        # The replay needs placeholders for these, which must not look like facts.
        rows = database.sql("select * from later_consumer_records").dicts()
        assert {(row["transactional_id"], row["payload"]) for row in rows} == {(None, None)}


def test_a_group_without_topics_and_commits_raises_no_alarm(edited, tmp_path, capsys):
    def remove_commits(report, records):
        records[:] = [it for it in records if it["group"] != "both" or "offsets" not in it]
        report["inventory"]["problems"] = report["ready"] = None
        for item in records:
            if item["version"] == 4:
                item["version"] = 6  # a cooperative group

    source = edited(remove_commits)
    assert list_problems(source, capsys) == []
    with open_reports(source, tmp_path) as database:
        assert not database.query("groups_of_missing_topics").rows
        assert not database.sql("select * from consumer_lag where group_name = 'both'").rows
        assert database.sql("select 1 from consumer_groups where group_name = 'both'").rows


def test_offsets_that_only_a_transaction_has_get_a_note(edited, capsys):
    def kill_in_commit(_, records):
        records[:] = [it for it in records if (it["group"], it["version"]) != ("both", 1)]

    note = "whether it has committed: both."
    assert note in run_inspector(capsys, "verdict", edited(kill_in_commit))[1]
    assert "has committed" not in run_inspector(capsys, "verdict", CLEAN)[1]


@pytest.mark.parametrize(
    ("partition", "offset"),
    [(0, 5), (2, 7), (2, 10)],
    ids=["no transaction in this log", "before the transaction", "after its marker"],
)
def test_damage_that_resembles_a_marker_stays_a_problem(partition, offset, edited, capsys):
    def damage(report, records):
        place = (partition, offset)
        records[:] = [it for it in records if (it["log_partition"], it["record_offset"]) != place]
        path = f"__consumer_offsets/partition_{partition}_segment_{0:020}.log"
        problem = {"path": path, "message": LIKE_A_MARKER.format(offset)}
        report["inventory"]["problems"].append(problem)

    messages = [item["message"] for item in list_problems(edited(damage), capsys)]
    assert messages == [LIKE_A_MARKER.format(offset)]


def test_markers_are_no_problem_in_a_report_without_records(capsys):
    assert list_problems(CLEAN / "orphans.json", capsys) == []


@pytest.mark.parametrize(
    ("change", "path"),
    [
        (lambda it, _: it["inventory"].pop("problems"), ""),
        (lambda it, _: it["transaction_journal"].update(present=False), "journal"),
        (lambda it, _: it["transaction_manifest"].update(present=False), "manifest"),
    ],
)
def test_a_validation_that_fails_for_more_than_markers_is_a_problem(change, path, edited, capsys):
    (problem,) = list_problems(edited(change), capsys)
    assert problem["path"].removeprefix("__transaction_state.") == path


@pytest.mark.slow
def test_no_page_has_a_false_alarm(tmp_path):
    open_reports(CLEAN, tmp_path).close()
    site = Site({"a": tmp_path / "reports.db"})
    for page in ("", "/findings", "/inventory", "/groups", "/group/both"):
        assert not re.search("invalid character|is lost", site.page(f"/-/cursus/a{page}")), page
