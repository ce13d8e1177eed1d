"""The database against the ground truth of captures, and against the directory itself."""

import json
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from click.testing import CliRunner
from support import database_help as help_

from cursus.evidence.directory import LogDirectory
from cursus.replay import verdict_text
from inspect_db.check import judgement
from inspect_db.cli.program import cli
from inspect_db.db.database import open_database
from inspect_db.files import inventory
from inspect_db.incident import verdict
from inspect_db.schema import hidden_tables, schema_objects
from inspect_db.values import from_name, from_number, to_sql_number

HEALTHY = ["small-healthy", "shop-healthy", "shop-killed"]
HUGE = "manifest-ten-thousand-topics"
CAPTURES = [name for name in help_.FIXTURES if (help_.ROOT / name / "expected.json").exists()]


def truth(name: str) -> dict[str, Any]:
    document: dict[str, Any] = json.loads((help_.ROOT / name / "expected.json").read_text("utf-8"))
    return document


@pytest.mark.parametrize("name", HEALTHY)
def test_groups_epochs_offsets_and_revisions(name: str) -> None:
    path = help_.database_of(name)
    expected = truth(name)["consumer_groups"]
    groups = {
        row[0]: row[1:]
        for row in help_.rows(
            path, "select group_name, state, epoch, topic, partition_count from consumer_groups"
        )
    }
    assert set(groups) == set(expected)
    offsets: dict[Any, dict[Any, dict[str, Any]]] = {}
    for group, topic, partition, offset in help_.rows(
        path, "select group_name, topic, partition, committed_offset from committed_offsets"
    ):
        offsets.setdefault(group, {}).setdefault(topic, {})[str(partition)] = offset
    revisions: dict[Any, dict[Any, Any]] = {}
    for group, topic, revision in help_.rows(
        path, "select distinct group_name, topic, revision from committed_offsets"
    ):
        revisions.setdefault(group, {})[topic] = revision
    for group, want in expected.items():
        assert groups[group][:2] == (want["state"], want["epoch"])
        if want["state"] == "live":
            assert groups[group][2:] == (want["topic"], want["partition_count"])
            assert offsets.get(group, {}) == want["committed"]
            assert revisions.get(group, {}) == want["revisions"]


@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_partitions_and_segments(name: str) -> None:
    path = help_.database_of(name)
    for topic, want in truth(name)["topics"].items():
        for part in want["partitions"]:
            key = (topic, part["partition"])
            partitions = help_.rows(
                path,
                "select base_offset, log_start, live_records, hwm_checkpoint from partitions "
                "where topic = ? and partition = ?",
                *key,
            )
            assert partitions == [
                (
                    part["log_start_base"],
                    part["first_offset"],
                    part["records"],
                    part["hwm_checkpoint"],
                )
            ], key
            segments = help_.rows(
                path,
                "select base_offset, first_offset, last_offset, records, active from segments "
                "where topic = ? and partition = ? and state = 'live' order by base_offset",
                *key,
            )
            assert segments == [
                (
                    s["base_offset"],
                    s["first_offset"],
                    s["last_offset"],
                    s["records"],
                    int(s["active"]),
                )
                for s in part["segments"]
            ]


@pytest.mark.parametrize("name", HEALTHY)
def test_records_one_row_each(name: str) -> None:
    totals = truth(name)["totals"]
    path = help_.database_of(name)
    counts = Counter(
        dict(
            help_.rows(
                path,
                "select topic = '__consumer_offsets', count(*) from records "
                "where state = 'live' group by 1",
            )
        )
    )
    control = help_.rows(path, "select sum(control_records) from segments")[0][0]
    assert control == totals["control_records_on_disk"]
    assert counts[0] in {  # type: ignore[index]
        totals["application_records_on_disk"],
        totals["application_records_on_disk"] + totals["control_records_on_disk"],
        totals["application_records_on_disk"]
        + totals["control_records_on_disk"]
        + totals["transactional_data_records_on_disk"],
    }


@pytest.mark.parametrize("name", HEALTHY)
def test_journal_and_transactions(name: str) -> None:
    path = help_.database_of(name)
    expected = truth(name)
    assert help_.rows(path, "select count(*) from journal_frames where after_damage = 0") == [
        (expected["journal"]["frames"],)
    ]
    transactions = {
        row[0]: row[1:]
        for row in help_.rows(
            path,
            "select transactional_id, producer, producer_epoch, state, revision, ready, expired, "
            "staged_records, staged_offsets from transactions",
        )
    }
    assert set(transactions) == set(expected["transactions"])
    for transaction, want in expected["transactions"].items():
        assert transactions[transaction] == (
            want["producer"],
            want["epoch"],
            want["state"],
            want["revision"],
            int(want["ready"]),
            int(want["expired"]),
            len(want["staged_messages"] or ()),
            len(want["staged_offsets"] or ()),
        )


@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_producers_after_a_start(name: str) -> None:
    path = help_.database_of(name)
    for topic, want in truth(name)["topics"].items():
        for part in want["partitions"]:
            producers = {
                row[0]: {"epoch": row[1], "seq": row[2]}
                for row in help_.rows(
                    path,
                    "select producer, effective_epoch, effective_sequence from producers "
                    "where topic = ? and partition = ?",
                    topic,
                    part["partition"],
                )
            }
            assert producers == part["producers_after_start"]


@pytest.mark.slow
@pytest.mark.parametrize("name", CAPTURES)
def test_inventory_is_that_of_the_reference_byte_for_byte(name: str) -> None:
    reference = help_.ROOT / name / "inventory.json"
    connection = open_database(str(help_.database_of(name)))
    content = inventory.reference_inventory(connection)
    connection.close()
    if not reference.exists():
        assert content is None
    else:
        assert content == reference.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(it, marks=[pytest.mark.full_size] * (it == HUGE)) for it in help_.FIXTURES],
)
def test_verdict_findings_and_inventory_are_those_of_the_directory(name: str) -> None:
    path, plan = str(help_.database_of(name)), help_.plan_of_fixture(name)
    stored, judged = judgement.judge(path), judgement.Judgement.of(plan)
    with LogDirectory.at(str(help_.log_dir(name))) as evidence:
        judged = replace(judged, assessment=verdict.compute_assessment(evidence, plan, None))
    assert verdict.verdict_json(stored) == verdict.verdict_json(judged)
    for everything in (False, True):
        pages = [
            list(verdict_text.format_report(item, everything=everything))
            for item in (stored, judged)
        ]
        assert pages[0] == pages[1]
    with LogDirectory.at(str(help_.log_dir(name))) as evidence:
        assert inventory.list_files(path) == list(inventory.list_from_directory(evidence))


def test_every_object_and_column_has_a_comment() -> None:
    objects = schema_objects()
    connection = open_database(str(help_.database_of("small-healthy")))
    names = [
        row[0]
        for row in connection.execute(
            "select name from sqlite_schema where type in ('table', 'view') "
            "and name not like 'sqlite_%' and substr(name, 1, 1) <> '_'"
        )
        if row[0] not in hidden_tables()
    ]
    assert set(names) == set(objects)
    assert len(names) <= 60
    for name in names:
        columns = [
            str(r[0]) for r in connection.execute(f"select name from pragma_table_xinfo('{name}')")
        ]
        item = objects[str(name)]
        assert columns == list(item.columns), name
    connection.close()


def test_values_at_the_edge_survive_and_sort() -> None:
    facts = help_.FIXTURES["values-at-the-edge"].case["inspector"]["facts"]
    special = help_.FIXTURES["values-at-the-edge"].case["special_facts"]
    path = help_.database_of("values-at-the-edge")
    edge = facts["groups"]["edge"]
    offsets = {
        str(row[0]): from_number(row[1])  # type: ignore[arg-type]
        for row in help_.rows(
            path,
            "select partition, committed_offset from committed_offsets where group_name = 'edge'",
        )
    }
    assert offsets == {key: int(value) for key, value in edge["offsets"]["ledger"].items()}
    (epoch,) = help_.rows(path, "select epoch from consumer_groups where group_name = 'edge'")[0]
    assert from_number(epoch) == int(edge["epoch"])  # type: ignore[arg-type]
    order = help_.rows(
        path,
        "select distinct revision from snapshots where group_name = 'edge' "
        f"and epoch = '{epoch}' order by revision",
    )
    assert [str(from_number(row[0])) for row in order] == special["revision_order_of_edge"]  # type: ignore[arg-type]
    assert help_.rows(path, "select * from offset_losses") == []
    wide = facts["groups"]["wide"]
    assert help_.rows(
        path, "select epoch, partition_count from consumer_groups where group_name = 'wide'"
    ) == [(to_sql_number(int(wide["epoch"])), int(wide["partition_count"]))]


def test_hostile_names_survive() -> None:
    facts = help_.FIXTURES["group-names-hostile"].case["special_facts"]
    path = help_.database_of("group-names-hostile")
    offsets = {
        from_name(row[0]): row[1]  # type: ignore[arg-type]
        for row in help_.rows(path, "select group_name, committed_offset from committed_offsets")
    }
    for name, offset in facts["committed_offset_of_name"].items():
        assert offsets[name] == offset
    assert max(len(name.encode()) for name in offsets) == facts["longest_name_bytes"]
    nul = help_.rows(
        path, "select typeof(group_name) from consumer_groups where group_name = x'610062'"
    )
    assert nul == [("blob",)]


def test_dispositions_of_a_group_met_newest_first() -> None:
    facts = help_.FIXTURES["recreated-group-wrong-order"].case["special_facts"]
    path = help_.database_of("recreated-group-wrong-order")
    for want in facts["dispositions"]:
        assert help_.rows(
            path,
            "select disposition from consumer_records as r join files as f using (file_id) "
            "where f.path = ? and r.position = ?",
            want["path"],
            want["position"],
        ) == [(want["disposition"],)]


@pytest.mark.parametrize("command", ["verdict", "findings"])
@pytest.mark.parametrize("flag", ["--as-of=2026-09-15T12:00:00Z", "--config=/dev/null"])
def test_a_database_is_not_judged_anew(command: str, flag: str) -> None:
    done = CliRunner().invoke(cli, [command, str(help_.database_of("small-healthy")), flag])
    assert done.exit_code == 2
    assert f"{flag.partition('=')[0]} needs a log directory" in done.stderr
