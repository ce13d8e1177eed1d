"""Twelve checks in SQL and the replay's dispositions: the same answer, both ways."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import apsw
import pytest
from support import database_help as help_
from support.consumer_vectors import VECTORS, replay

from cursus.catalogue.findings import Finding
from inspect_db import load
from inspect_db.db.database import open_database
from inspect_db.load.tables.logs import LogOffsets
from inspect_db.load.tables.snapshots import SnapshotLoader
from inspect_db.offsets.partition_offsets import ReadablePrefix
from inspect_db.values import from_name

CHECKS = Path(__file__).with_name("replay_checks.sql").read_text("utf-8")
_PATTERN = "(select group_name from consumer_groups where instr(topic, '*') or instr(topic, '?'))"


def by_code(connection: apsw.Connection, table: str, *codes: str) -> set[tuple[object, ...]]:
    listed = ", ".join(f"'{code}'" for code in codes)
    condition = f"state <> 'deleted' and code in ({listed})"
    if table == "snapshots":
        condition += f" and group_name not in {_PATTERN}"
    return help_.row_set(connection, f"select file_id, position from {table} where {condition}")


def by_check(connection: apsw.Connection, check: str, condition: str = "1") -> set[Any]:
    return help_.row_set(
        connection,
        f"select file_id, position from {check} where {condition} and grp not in {_PATTERN}",
    )


def assert_checks_match_findings(
    connection: apsw.Connection, findings: Iterable[Finding], *, declared: bool
) -> None:
    connection.execute("pragma query_only = 0")  # of the views alone: the file is read-only
    connection.execute(CHECKS)
    told = list(findings)
    # Builds of August kept some registrations in a file, and the checks read only the log.
    migrated = any("older_release" in item.detail for item in told)
    unless_migrated = f"not ({migrated} and grp in (select group_name from consumer_groups))"
    q1 = help_.row_set(
        connection, "select file_id, position from check_q1 where decided = 'conflict'"
    )
    assert q1 == by_code(connection, "lifecycle_records", "lifecycle_conflict")
    q2 = help_.row_set(connection, "select file_id, position from check_q2")
    assert q2 == help_.row_set(
        connection,
        "select file_id, position from snapshots where code = 'offset_snapshot_conflict'",
    )
    assert help_.row_set(connection, "select file_id, position from check_q3") == help_.row_set(
        connection,
        "select file_id, position from lifecycle_records where disposition = 'lifecycle_current'",
    )
    reasons = {
        "snapshot_no_lifecycle": "no_lifecycle",
        "snapshot_fenced_deleted": "deleted",
        "snapshot_fenced_epoch": "epoch",
    }
    fenced = {
        (file_id, position, reasons[str(disposition)])
        for file_id, position, disposition in connection.execute(
            "select file_id, position, disposition from snapshots where disposition in "
            "('snapshot_no_lifecycle', 'snapshot_fenced_deleted', 'snapshot_fenced_epoch')"
        )
    }
    q4 = "select file_id, position, reason from check_q4"
    assert help_.row_set(connection, f"{q4} where {unless_migrated}") == fenced
    q5, q6 = by_check(connection, "check_q5"), by_check(connection, "check_q6")
    regression = by_code(connection, "snapshots", "snapshot_offset_regression")
    dropped = by_code(connection, "snapshots", "snapshot_dropped_partition")
    assert q5 | q6 == regression | dropped
    assert regression <= q5
    assert dropped <= q6
    assert by_check(connection, "check_q7") == by_code(
        connection, "snapshots", "snapshot_partition_out_of_range"
    )
    assert by_check(connection, "check_q8") == by_code(
        connection, "snapshots", "snapshot_topic_mismatch"
    )
    if declared:
        missing = {i.detail["group"] for i in told if i.code == "group_topic_missing"}
        q9 = {from_name(r[0]) for r in connection.execute("select grp from check_q9")}  # type: ignore[arg-type]
        assert q9 == missing
    q11 = {
        (from_name(group), from_name(topic))  # type: ignore[arg-type]
        for group, topic in connection.execute(
            # A start does not get to those that nobody can read.
            f"select grp, topic from check_q11 where {unless_migrated} "
            "and exists (select 1 from snapshots "
            "where group_name = grp and snapshots.topic = check_q11.topic and state = 'live')"
        )
    }
    assert q11 == {
        (i.detail["group"], i.detail["topic"])
        for i in told
        if i.code == "offsets_without_registration" and "group" in i.detail
    }
    assert list(connection.execute("select * from check_q12")) == []


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", list(help_.FIXTURES))
def test_on_every_fixture(name: str) -> None:
    plan = help_.plan_of_fixture(name)
    connection = open_database(str(help_.database_of(name)))
    assert_checks_match_findings(
        connection, plan.findings, declared=plan.manifest.definitions is not None
    )
    connection.close()


@pytest.mark.slow
@pytest.mark.parametrize("vector", VECTORS["replay"], ids=lambda v: str(v["name"]))
def test_on_every_vector(vector: dict[str, Any]) -> None:
    result = replay(vector["records"], max(4, vector["existing_partition_count"]))
    connection = apsw.Connection(":memory:")
    load.create_schema(connection)
    writer = load.Writer(connection, {f"p{number}": number + 1 for number in range(100)})
    whole = {row.path: ReadablePrefix(1 << 60, 0, 0) for row in result.rows}
    snapshots = SnapshotLoader(connection)
    for history in result.snapshots.histories.values():
        for held in history:
            segment = result.snapshots.segments[held.segment_index]
            snapshots.insert(writer.ids[segment.path], segment, [held.run], 1 << 60)
    load.load_consumers(writer, result, LogOffsets(readable_prefixes=whole))
    assert_checks_match_findings(connection, result.findings, declared=False)
