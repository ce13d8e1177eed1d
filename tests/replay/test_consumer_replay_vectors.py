"""Golden scenarios of the replay of ``__consumer_offsets``, status and all."""

import re
from collections import Counter
from typing import Any
from unittest.mock import ANY

import pytest
from support.consumer_vectors import VECTORS, as_vector, feed, replay, start_replay

from cursus.broker.coordinator.group_membership import assign_ranges
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_state import describe_storage_failure
from cursus.replay.finding_limits import MAX_FINDINGS

#: Dispositions that the orphan counter does not count.
NOT_ORPHANS = {"lifecycle_current", "snapshot_current", "snapshot_superseded"}


REPLAYS = {vector["name"]: vector for vector in VECTORS["replay"]}
SUCCESSFUL = [name for name, vector in REPLAYS.items() if vector["expect"]["ok"]]
FAILING = [name for name in REPLAYS if name not in SUCCESSFUL]


def replay_vector(name: str) -> Any:
    return replay(REPLAYS[name]["records"], max(4, REPLAYS[name]["existing_partition_count"]))


def count_dispositions(result: Any) -> Counter[str]:
    return Counter(row.disposition for row in result.rows)


def list_refusals(result: Any) -> list[str]:
    return [finding.code for finding in result.findings if finding.effect == "refuses"]


@pytest.mark.parametrize("name", SUCCESSFUL)
def test_successful_replay_gives_the_groups_and_counters_of_the_vector(name: str) -> None:
    result, expected = replay_vector(name), REPLAYS[name]["expect"]
    assert result.status.as_dict() == expected["status"]
    assert (result.failure, list_refusals(result)) == (None, [])
    assert {group: as_vector(state) for group, state in result.groups.items()} == expected["groups"]
    assert result.epochs == expected["group_epochs"]

    dispositions = count_dispositions(result)
    assert dispositions.total() == len(REPLAYS[name]["records"])
    assert dispositions["evidence"] == 0
    assert dispositions["rejected"] == expected["status"]["corrupt_records"] == 0
    orphans = sum(count for kind, count in dispositions.items() if kind not in NOT_ORPHANS)
    assert orphans == expected["status"]["orphan_records"]


@pytest.mark.parametrize("name", FAILING)
def test_failing_replay_gives_the_code_and_status_of_the_vector(name: str) -> None:
    result, expected = replay_vector(name), REPLAYS[name]["expect"]
    expected_status = dict(expected["status"])
    if expected.get("error_text_normative") is False:
        expected_status["failure"] = ANY
    assert result.status.as_dict() == expected_status
    assert result.failure.code == expected["code"]
    assert list_refusals(result)[0] == expected["code"]

    dispositions = count_dispositions(result)
    assert dispositions.total() == len(REPLAYS[name]["records"])
    assert dispositions["evidence"] == 0


@pytest.mark.parametrize("vector", VECTORS["write_path"], ids=lambda v: str(v["name"]))
def test_state_after_restart_of_what_a_broker_wrote(vector: dict[str, Any]) -> None:
    """The records of the vectors are only read here."""
    records = [record for step in vector["steps"] for record in step.get("appended", [])]
    result = replay(records, max(4, vector["internal_partitions_at_end"]))
    groups = {name: as_vector(group) for name, group in result.groups.items()}
    assert groups == vector["after_restart"]["groups"]
    assert result.epochs == vector["after_restart"]["group_epochs"]
    assert result.status.as_dict() == vector["after_restart_status"]


@pytest.mark.parametrize(
    "vector", VECTORS["range_assignment"], ids=lambda v: f"{v['members']}x{v['partitions']}"
)
def test_range_assignment(vector: dict[str, Any]) -> None:
    members = [f"m{number}" for number in range(vector["members"])]
    ranges = map(list, assign_ranges(vector["partitions"], len(members)))
    expected = {name: parts or [] for name, parts in vector["assignments"].items()}
    assert dict(zip(sorted(members), ranges, strict=True)) == expected


@pytest.mark.parametrize("vector", VECTORS["infrastructure_failures"], ids=lambda v: str(v["name"]))
def test_storage_failure_gives_the_status_of_the_vectors(vector: dict[str, Any]) -> None:
    """Which of these happens is for whoever opens the files; what is said of it is told here."""
    places = re.search(r"partition=(\d+)(?: offset=(\d+))?", vector["error"])
    partition, offset = (int(n or 0) for n in places.groups()) if places else (0, 0)
    status, failure = describe_storage_failure(
        vector["code"],
        "injected " + vector["error"].split("injected ")[1],
        partition=partition,
        offset=offset,
    )
    assert status.as_dict() == vector["status"]
    assert failure.code == vector["code"]
    assert vector["error"].endswith(failure.text)


def test_groups_are_replayed_although_the_status_reports_a_storage_failure() -> None:
    vector = REPLAYS["registration_only"]
    state = start_replay(vector["records"], 4)
    result = state.finish(storage_failure="torn tail")
    assert result.status.phase == "internal_topic_validation"
    assert result.status.replayed_records == 0
    assert result.groups


def test_a_huge_partition_count_costs_nothing() -> None:
    vector = REPLAYS["registration_only"]
    records = [{**record, "partition": 0} for record in vector["records"]]
    state = ConsumerReplay(2**62)
    feed(state, records, 1)
    assert state.finish().groups


def test_many_findings_of_one_kind_in_one_file_end_in_a_sum() -> None:
    records = [
        {"partition": 0, "offset": offset, "key": "g-t-0", "payload": '{"group":"g","topic":"t"}'}
        for offset in range(MAX_FINDINGS + 5)
    ]
    result = replay(records, 4)
    unversioned = [item for item in result.findings if item.code == "unversioned_record"]
    assert len(unversioned) == MAX_FINDINGS + 1
    assert unversioned[-1].detail["repeated"] == 5
    assert len(result.rows) == MAX_FINDINGS + 5
    assert result.status.replayed_records == result.status.corrupt_records == 1
    assert result.unversioned_offsets == {("g", "t", 0): 0}


def test_next_epoch_is_above_that_of_a_snapshot_without_registration() -> None:
    vector = REPLAYS["snapshot_without_any_lifecycle"]
    result = replay(vector["records"], 4)
    assert result.next_epochs == {"ghost": 2}  # the snapshot has epoch 1
    warned = [item for item in result.findings if item.severity == "warning"]
    assert [item.code for item in warned] == ["offsets_without_registration"]


def test_record_version_3_is_reported_as_unsupported_and_as_newer() -> None:
    payload = '{"version":3,"type":"transactional_offset_snapshot","group":"g","epoch":1}'
    result = replay([{"partition": 0, "offset": 0, "key": "k", "payload": payload}], 4)
    assert [item.code for item in result.findings] == [
        "unsupported_record_version",
        "newer_record_version",
    ]
    assert result.rows[0].later is not None
    assert result.rows[0].later.version == 3
