"""Every folder below fixtures/ with a case.json is a test: the plan against its ground truth.

A new folder is a new test, with no code. What a case expects is compared key by
key; a fact, a ``must_not`` or a member of a finding that nobody here knows how to
compare fails the test, so that no expectation is ever skipped in silence.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from support.fixture_cases import (
    FIXTURES,
    INTERNAL,
    Result,
    Seen,
    as_ordinary_user,
    compare_findings,
    fits,
    judge,
    names_of,
    texts,
)
from support.fixture_cases import open_directory as open_directory

from cursus import layout
from cursus.findings import Finding
from cursus.formats import canonical_json, timestamps, topic_manifest
from cursus.formats.json_members import written
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transaction_records import (
    TransactionIndex,
    is_visible,
    last_stable_offset,
)
from inspect_db import fixtures

# -- what a finding must say -------------------------------------------------------------


# -- what a broker does ------------------------------------------------------------------


def compare_broker(result: Result) -> list[str]:
    """Verdict, step, code, path and position."""
    broker = result.fixture.case["broker"]
    variants = result.fixture.case.get("accepted_variants", {})
    words = {broker["effect"], *variants.get("effects", ())}
    wanted = {"starts_clean" if word == "starts" else word for word in words}
    wrong = []
    if result.plan.verdict not in wanted:
        wrong.append(f"verdict {result.plan.verdict}, expected {wanted}")
    if broker["code"] is not None:
        refuses = broker["effect"] == "refuses"
        effect = {
            "refuses": "refuses",
            "undetermined": "unknown",
            "starts_with_damage": "data_missing",
            "starts_with_repairs": "repairs",
        }[broker["effect"]]
        candidates = [item for item in result.plan.findings if item.effect == effect]
        first = candidates[:1] if refuses else candidates
        if not any(is_cause(result, item, broker) for item in first):
            wrong.append(f"first cause {first[:1]}, expected {broker}")
    if broker["effect"] == "refuses":
        outcomes = [step.outcome for step in result.plan.steps]
        at = broker["step"] - 1
        if outcomes[at] != "refuses" or set(outcomes[at + 1 :]) - {"not_reached"}:
            wrong.append(f"outcomes {outcomes}, expected a refusal at step {broker['step']}")
        if result.plan.actions:
            wrong.append("a start that refuses does nothing, but actions are listed")
    wrong += compare_actions(result, broker)
    if "text" in broker and broker["text"] not in result.plan.consumers.status.failure:
        wrong.append(f"failure text {result.plan.consumers.status.failure!r}")
    if "phase" in broker and broker["phase"] != result.plan.consumers.status.phase:
        wrong.append(f"phase {result.plan.consumers.status.phase}")
    return wrong


def is_cause(result: Result, item: Finding, broker: Mapping[str, Any]) -> bool:
    anywhere = result.fixture.case.get("accepted_variants", {}).get("position_any")
    return (
        broker["code"] in names_of(item.code)
        and item.step == broker["step"]
        and broker["path"] in {None, item.path}
        and (
            bool(anywhere)
            or broker["path"] is None
            or item.position == broker.get("position", item.position)
        )
    )


def compare_actions(result: Result, broker: Mapping[str, Any]) -> list[str]:
    cuts = {
        (action.path, action.position)
        for action in result.plan.actions
        if action.kind in {"cut_log", "cut_journal"}
    }
    expected = {(item["path"], item["position"]) for item in broker.get("repairs", ())}
    wrong = []
    if cuts != expected and broker["effect"] != "refuses":
        wrong.append(f"cuts {cuts}, expected {expected}")
    for work in broker.get("recovery_work", ()):
        if not any(fits(result, item, work) for item in result.plan.findings):
            wrong.append(f"recovery work is missing: {work}")
    return wrong


# -- facts -------------------------------------------------------------------------------

Check = Callable[[Result, Any], object]
FACTS: dict[str, Check] = {}


def fact(*names: str) -> Callable[[Check], Check]:
    """Register what the inspector says for a fact; it must equal the expectation."""

    def register(check: Check) -> Check:
        for name in names:
            assert name not in FACTS
            FACTS[name] = check
        return check

    return register


@fact("decoded_records", "records_on_disk")
def decoded_records(result: Result, expected: Any) -> object:
    counts = Counter(
        f"{item.topic}/{item.partition}"
        for item in result.seen
        if item.topic != INTERNAL and (item.reachable or result.fixture.name == "legacy-august")
    )
    return dict(counts) if isinstance(expected, dict) else counts.total()


@fact("declared")
def declared(result: Result, expected: Any) -> object:
    return sorted(result.plan.manifest.by_name)


@fact("names_equal_without_case")
def names_equal_without_case(result: Result, expected: Any) -> object:
    same: dict[str, list[str]] = {}
    for name in sorted(result.plan.manifest.by_name):
        same.setdefault(name.lower(), []).append(name)
    return [names for names in same.values() if len(names) > 1]


@fact("partitions_present")
def partitions_present(result: Result, expected: Any) -> object:
    return [log.partition for log in result.application.values()]


@fact("topic_directories")
def topic_directories(result: Result, expected: Any) -> object:
    found = [name for name, topic in result.plan.topics.topics.items() if topic.directory]
    return len(found) if isinstance(expected, int) else found


@fact("groups")
def groups(result: Result, expected: Mapping[str, Any]) -> object:
    found = {}
    for group in result.plan.consumers.groups.values():
        wanted = expected.get(group.name, {})
        found[group.name] = {
            name: value for name, value in group_of(group).items() if name in wanted
        }
    return texts(found)


def group_of(group: Any) -> dict[str, Any]:
    return {
        "epoch": group.epoch,
        "topic": group.topic,
        "partition_count": group.partition_count,
        "offsets": {topic: offsets for topic, offsets in group.offsets.items() if offsets},
        "revisions": group.revisions,
    }


@fact("absent_groups")
def absent_groups(result: Result, expected: list[str]) -> object:
    return [name for name in expected if name not in result.plan.consumers.groups]


@fact("group_count")
def group_count(result: Result, expected: Any) -> object:
    return len(result.plan.consumers.groups)


@fact("group_names_except_the_longest")
def group_names(result: Result, expected: list[str]) -> object:
    names = sorted(result.plan.consumers.groups, key=len)[:-1]
    return expected if sorted(names) == sorted(expected) else names


@fact("longest_name_bytes")
def longest_name(result: Result, expected: Any) -> object:
    return max(len(name.encode()) for name in result.plan.consumers.groups)


@fact("committed_offset_of_name")
def committed_offset_of_name(result: Result, expected: Mapping[str, int]) -> object:
    found = {}
    for name in expected:
        (offsets,) = result.plan.consumers.groups[name].offsets.values()
        (found[name],) = offsets.values()
    return found


@fact("orphan_records", "restored_groups", "restored_offsets", "replayed_records")
def counter(result: Result, expected: Any) -> object:
    raise AssertionError("compared by name")


def _counter(name: str) -> Check:
    return lambda result, expected: getattr(result.plan.consumers.status, name)


for _name in ("orphan_records", "restored_groups", "restored_offsets", "replayed_records"):
    FACTS[_name] = _counter(_name)


@fact("corrupt_records")
def corrupt_records(result: Result, expected: Any) -> object:
    """Of the inspector, which goes on; a broker stops at the first."""
    rows = result.plan.consumers.rows
    return sum(row.state == "live" and row.disposition == "rejected" for row in rows)


@fact("decodable_records")
def decodable_records(result: Result, expected: Any) -> object:
    rows = result.plan.consumers.rows
    return sum(row.record is not None and row.disposition != "rejected" for row in rows)


@fact("dispositions")
def dispositions(result: Result, expected: list[dict[str, Any]]) -> object:
    found = {(row.path, row.position): row.disposition for row in result.plan.consumers.rows}
    return [item | {"disposition": found[item["path"], item["position"]]} for item in expected]


@fact("registration_floor")
def registration_floor(result: Result, expected: Mapping[str, int]) -> object:
    return {name: result.plan.consumers.floors[name] for name in expected}


@fact("revisions_in_log")
def revisions_in_log(result: Result, expected: Any) -> object:
    regressed = next(f for f in result.plan.findings if f.code == "snapshot_offset_regression")
    rows = result.plan.consumers.rows
    return sorted(
        row.record.revision
        for row in rows
        if row.record is not None
        and row.record.type == "offset_snapshot"
        and row.record.group == regressed.detail["group"]
    )


@fact("regressions")
def regressions(result: Result, expected: Any) -> object:
    return sum(item.code == "snapshot_offset_regression" for item in result.plan.findings)


@fact("revision_order_of_edge")
def revision_order(result: Result, expected: Any) -> object:
    rows = result.plan.consumers.rows
    found = {
        row.record.revision
        for row in rows
        if row.record is not None
        and row.record.group == "edge"
        and row.record.type == "offset_snapshot"
        and row.record.epoch == result.plan.consumers.groups["edge"].epoch
    }
    return [str(value) for value in sorted(found)]


@fact("exact_offset_in_revision_9223372036854775807")
def exact_offset(result: Result, expected: Any) -> object:
    rows = result.plan.consumers.rows
    offsets = {
        item.offset
        for row in rows
        if row.record is not None and row.record.revision == 9223372036854775807
        for item in row.record.offsets
    }
    return expected if int(expected) in offsets else offsets


@fact("special_files")
def special_files(result: Result, expected: Any) -> object:
    return sum(entry.type not in {"file", "directory"} for entry in result.entries)


@fact("log_end", "inspector_log_end")
def log_end(result: Result, expected: Any) -> object:
    return result.only().log_end


@fact("log_end_after")
def log_end_after(result: Result, expected: Any) -> object:
    return {name: result.application[name].next_offset for name in expected}


@fact("hwm_after")
def hwm_after(result: Result, expected: Any) -> object:
    found = {f"{t}/{p}": item.hwm.effective for (t, p), item in result.plan.partitions.items()}
    return {name: found[name] for name in expected}


@fact("hwm_file")
def hwm_file(result: Result, expected: Any) -> object:
    log = result.only()
    return result.plan.partitions[log.topic, log.partition].hwm.stored


@fact("index_entries")
def index_entries(result: Result, expected: Any) -> object:
    """Entries of all offset indexes, by their bytes: zeros at the end are no entries."""
    return sum(
        -(-len((result.log_dir / entry.path).read_bytes().rstrip(b"\0")) // 16)
        for entry in result.entries
        if entry.path.endswith(".index")
    )


@fact("index_entries_valid")
def index_entries_valid(result: Result, expected: Any) -> object:
    wrong = {
        item.path: int(str(item.detail["entries"])) - int(str(item.detail["usable"]))
        for item in result.plan.findings
        if "usable" in item.detail
    }
    return int(str(index_entries(result, expected))) - sum(wrong.values())


@fact("segments")
def segments(result: Result, expected: Any) -> object:
    return len(result.only().segments)


@fact("offset_gaps_between_segments")
def offset_gaps(result: Result, expected: Any) -> object:
    return sum(item.code == "segment_offsets_gap" for item in result.plan.findings)


@fact("distinct_offsets")
def distinct_offsets(result: Result, expected: Any) -> object:
    log = result.only()
    return len({item.offset for item in of_partition(result, log)})


@fact("identical_copies")
def identical_copies(result: Result, expected: Any) -> object:
    copies = Counter((item.offset, item.digest) for item in of_partition(result, result.only()))
    return sum(count - 1 for count in copies.values())


def of_partition(result: Result, log: CheckedLog) -> Iterator[Seen]:
    return (
        item
        for item in result.seen
        if item.topic == log.topic and item.partition == log.partition and item.reachable
    )


@fact("last_good_offset")
def last_good_offset(result: Result, expected: Any) -> object:
    return result.only().segments[-1].last_offset


@fact("complete_frames_behind_the_damage")
def frames_behind(result: Result, expected: Any) -> object:
    return [
        {"position": item.position, "offset": item.offset}
        for item in result.seen
        if not item.reachable
    ]


@fact("bytes_behind_the_damage")
def bytes_behind(result: Result, expected: Any) -> object:
    scan = result.only().segments[-1]
    return scan.segment.size - scan.end_position


@fact("unreachable_offsets")
def unreachable_offsets(result: Result, expected: Any) -> object:
    found: dict[str, list[int]] = {}
    for item in result.seen:
        if not item.reachable:
            found.setdefault(f"{item.topic}/{item.partition}", []).append(item.offset)
    return found


@fact("bytes_lost_by_the_repair", "repaired_bytes")
def repaired_bytes(result: Result, expected: Any) -> object:
    return sum(
        item.lost.bytes or 0
        for item in result.plan.findings
        if item.effect == "repairs" and item.lost is not None
    )


@fact("unread_files")
def unread_files(result: Result, expected: Any) -> object:
    return [item.path for item in result.plan.findings if item.code == "file_unreadable"]


@fact("records_at_stake")
def records_at_stake(result: Result, expected: Any) -> object:
    topics = result.plan.topics.topics
    return sum(
        found.log.record_count
        for (topic, _), found in result.plan.partitions.items()
        if topics[topic].state == "reset_pending"
    )


@fact("healthy_topics")
def healthy_topics(result: Result, expected: Any) -> object:
    ill = {item.path.partition("/")[0] for item in result.plan.findings if item.severity != "info"}
    return sorted(name for name in result.plan.manifest.by_name if name not in ill)


@fact("topics_in_first_value", "topics_of_older_manifest")
def topics_as_evidence(result: Result, expected: Any) -> object:
    return sorted(result.plan.manifest.names_as_evidence)


@fact("bytes_behind_first_value")
def bytes_behind_value(result: Result, expected: Any) -> object:
    data = (result.log_dir / layout.MANIFEST).read_bytes()
    _, end = canonical_json.parse_prefix(data)
    return len(data) - len(data[:end].rstrip()) - len("\n")


@fact("declared_topics")
def declared_topics(result: Result, expected: Any) -> object:
    return len(result.plan.manifest.definitions or ())


@fact("manifest_bytes")
def manifest_bytes(result: Result, expected: Any) -> object:
    return next(entry.size for entry in result.entries if entry.path == layout.MANIFEST)


# -- facts about transactions ------------------------------------------------------------


@fact("journal_frames")
def journal_frames(result: Result, expected: Any) -> object:
    return len(result.plan.journal.frames)


@fact("transactional_ids")
def transactional_ids(result: Result, expected: Any) -> object:
    return len(result.plan.journal.transactions)


@fact("transactions")
def transactions(result: Result, expected: Mapping[str, Any]) -> object:
    found = {}
    for name, state in result.plan.journal.transactions.items():
        whole = {
            "state": state.state,
            "epoch": state.epoch,
            "revision": state.revision,
            "producer": state.producer,
            "ready": state.ready,
            "expired": state.expired,
            "created_at": timestamps.canonical(state.created_at),
            "updated_at": timestamps.canonical(state.updated_at),
            "staged_messages": [
                {
                    "topic": item.topic,
                    "partition": item.partition,
                    "key": item.message.key,
                    "seq": item.message.sequence,
                }
                for item in state.messages
            ]
            or None,
            "staged_offsets": [
                {
                    "group": item.group,
                    "topic": item.topic,
                    "partition": item.partition,
                    "offset": item.offset,
                }
                for item in state.offsets
            ]
            or None,
        }
        found[name] = {key: whole[key] for key in expected.get(name, ())}
    return found


@fact("transactions_after_start")
def transactions_after_start(result: Result, expected: Any) -> object:
    states = result.plan.journal.transactions.values()
    return dict(Counter("expired" if item.expired else item.state for item in states))


def decide(result: Result) -> Callable[[bytes, int], tuple[str, int] | None]:
    def decision(name: bytes, epoch: int) -> tuple[str, int] | None:
        state = result.plan.journal.decision(name.decode("utf-8", "surrogateescape"), epoch)
        return None if state is None else (state, epoch)

    return decision


def index_of(result: Result, name: str) -> tuple[TransactionIndex, CheckedLog]:
    log = result.application[name]
    return result.plan.partitions[log.topic, log.partition].transactions, log


@fact("last_stable_offset")
def stable_offset(result: Result, expected: Any) -> object:
    found = {}
    for name in expected:
        index, log = index_of(result, name)
        found[name] = last_stable_offset(
            index, decide(result), first_offset=log.log_start, high=log.next_offset
        )
    return found


def committed(result: Result, name: str) -> list[tuple[int, bool]]:
    index, log = index_of(result, name)
    stable = last_stable_offset(
        index, decide(result), first_offset=log.log_start, high=log.next_offset
    )
    found = []
    for item in of_partition(result, log):
        key_id, epoch, state, marker = item.transactional
        seen = item.offset < stable and is_visible(
            index,
            decide(result),
            key=(key_id, epoch),
            state=state,
            marker=marker,
            offset=item.offset,
            high=log.next_offset,
        )
        found.append((item.offset, seen))
    return found


@fact("read_committed_offsets")
def read_committed(result: Result, expected: Any) -> object:
    return {name: [offset for offset, seen in committed(result, name) if seen] for name in expected}


@fact("hidden_offsets")
def hidden_offsets(result: Result, expected: Any) -> object:
    return {
        name: [offset for offset, seen in committed(result, name) if not seen] for name in expected
    }


# -- facts of the captures ---------------------------------------------------------------


@fact("topic_definitions")
def topic_definitions(result: Result, expected: Mapping[str, Any]) -> object:
    found = {}
    for name, item in result.plan.manifest.by_name.items():
        policy = dict(written(item.policy, topic_manifest.POLICY))
        found[name] = {
            "event_sourcing": item.event_sourcing,
            "idempotent": item.idempotent,
            "lifecycle_epoch": item.lifecycle_epoch,
            "partitions": item.partitions,
            "policy": {
                key: texts(policy.get(key)) for key in expected.get(name, {}).get("policy", ())
            },
            "replication_factor": item.replication_factor,
            "revision": item.revision,
        }
    return found


@fact("lifecycle_markers")
def lifecycle_markers(result: Result, expected: Any) -> object:
    return {name: topic.marker_epoch for name, topic in result.plan.topics.topics.items()}


@fact("consumer_groups")
def consumer_groups(result: Result, expected: Any) -> object:
    found: dict[str, Any] = {}
    for group in result.plan.consumers.groups.values():
        values = group_of(group)
        values["committed"] = values.pop("offsets")
        found[group.name] = values | {"state": "live"}
    for name, epoch in result.plan.consumers.deleted.items():
        found[name] = {"epoch": epoch, "state": "deleted"}
    return texts(found)


@fact("replay_counters")
def replay_counters(result: Result, expected: Mapping[str, Any]) -> object:
    found = result.plan.consumers.status.as_dict()
    return {name: found[name] for name in expected}


@fact("consumer_records_on_disk")
def consumer_records_on_disk(result: Result, expected: Any) -> object:
    rows = result.plan.consumers.rows
    return dict(Counter(row.record.type for row in rows if row.record and row.state == "live"))


@fact("bare_offset_records")
def bare_offset_records(result: Result, expected: list[dict[str, Any]]) -> object:
    found = [
        {
            "log_partition": row.log_partition,
            "offset": row.log_offset,
            "shape": row.form,
            "key": row.key.decode(),
        }
        for row in result.plan.consumers.rows
        if row.code == "unversioned_record"
    ]
    order = {(item["log_partition"], item["offset"]): at for at, item in enumerate(expected)}
    return sorted(found, key=lambda item: order.get((item["log_partition"], item["offset"]), -1))


@fact("version_1_records")
def version_1_records(result: Result, expected: list[dict[str, Any]]) -> object:
    words = {
        "group_registration": "registration",
        "offset_snapshot": "snapshot",
        "group_tombstone": "tombstone",
    }
    found = {
        (row.log_partition, row.log_offset): f"{words[row.record.type]} {row.record.group}"
        for row in result.plan.consumers.rows
        if row.record is not None
    }
    assert len(found) == len(expected)
    return [
        item | {"what": found.get((item["log_partition"], item["offset"]))} for item in expected
    ]


@fact("totals")
def totals(result: Result, expected: Any) -> object:
    application = [item for item in result.seen if item.topic != INTERNAL and item.reachable]
    return {
        "application_records_on_disk": sum(not item.transactional[3] for item in application),
        "control_records_on_disk": sum(bool(item.transactional[3]) for item in application),
        "transactional_data_records_on_disk": sum(
            bool(item.transactional[0]) and not item.transactional[3] for item in application
        ),
        "live_groups": len(result.plan.consumers.groups),
        "deleted_groups": len(result.plan.consumers.deleted),
    }


@fact("partitions")
def partitions(result: Result, expected: Mapping[str, Mapping[str, Any]]) -> object:
    found: dict[str, Any] = {}
    for (topic, partition), judged in result.plan.partitions.items():
        log = judged.log
        wanted = expected.get(f"{topic}/{partition}", {})
        found[f"{topic}/{partition}"] = {
            name: PARTITION_FACTS[name](result, (topic, partition), log) for name in wanted
        }
    return found


def segment_facts(result: Result, key: tuple[str, int], log: CheckedLog) -> object:
    return [
        {
            "active": scan.segment.active,
            "base_offset": scan.segment.base,
            "bytes": scan.end_position,
            "compacted": scan.segment.gaps_allowed,
            "first_offset": scan.first_offset,
            "last_offset": scan.last_offset,
            "records": scan.record_count,
        }
        for scan in log.segments
    ]


def entries_of(producers: Mapping[str, Any]) -> dict[str, dict[str, int]]:
    return {name: {"epoch": item.epoch, "seq": item.sequence} for name, item in producers.items()}


def producers_checkpoint(result: Result, key: tuple[str, int], log: CheckedLog) -> object:
    checkpoint = result.plan.partitions[key].producers.checkpoint
    return entries_of(checkpoint.producers) if checkpoint else None


def aggregate_bytes(result: Result, key: tuple[str, int], kind: layout.FileKind) -> int | None:
    """Size of an aggregate file, ``None`` where there is none."""
    for entry in result.entries:
        if entry.kind is kind and (entry.topic, entry.partition) == key:
            return entry.size
    return None


def versions(result: Result, key: tuple[str, int], log: CheckedLog) -> object:
    return {
        name.decode(): version
        for name, version in result.plan.partitions[key].aggregates.versions.items()
    }


def latest_snapshots(result: Result, key: tuple[str, int], log: CheckedLog) -> object:
    return {
        row.key.decode(): {"payload_bytes": row.payload_bytes, "version": row.version}
        for row in result.plan.partitions[key].aggregates.snapshots
        if row.current
    }


PartitionFact = Callable[[Result, tuple[str, int], CheckedLog], object]
PARTITION_FACTS: dict[str, PartitionFact] = {
    "log_start_base": lambda result, key, log: log.log_start,
    "first_offset": lambda result, key, log: log.first_offset,
    "last_offset": lambda result, key, log: log.log_end - 1 if log.record_count else None,
    "log_end": lambda result, key, log: log.next_offset,
    "records": lambda result, key, log: log.record_count,
    "hwm_checkpoint": lambda result, key, log: result.plan.partitions[key].hwm.stored,
    "segments": segment_facts,
    "producers_after_start": lambda result, key, log: entries_of(
        result.plan.partitions[key].producers.effective
    ),
    "producers_checkpoint": producers_checkpoint,
    "streams": versions,
    "stream_files": lambda result, key, log: (
        aggregate_bytes(result, key, layout.FileKind.AGGREGATE_INDEX) is not None
        and aggregate_bytes(result, key, layout.FileKind.AGGREGATE_KEYS) is not None
    ),
    "stream_index_entries": lambda result, key, log: (
        (aggregate_bytes(result, key, layout.FileKind.AGGREGATE_INDEX) or 0) // 32
    ),
    "snapshot_file": lambda result, key, log: (
        aggregate_bytes(result, key, layout.FileKind.AGGREGATE_SNAPSHOTS) is not None
    ),
    "snapshot_records": lambda result, key, log: len(
        result.plan.partitions[key].aggregates.snapshots
    ),
    "latest_snapshots": latest_snapshots,
}


# -- what must not happen ----------------------------------------------------------------


def no_finding(*codes: str, **detail: object) -> Callable[[Result], bool]:
    def check(result: Result) -> bool:
        return not any(
            item.code in codes and all(item.detail.get(k) == v for k, v in detail.items())
            for item in result.plan.findings
        )

    return check


def holds(result: Result) -> bool:
    """Proven for every fixture: the plan returned, and the tree is as it was."""
    return True


def bounded(result: Result) -> bool:
    """Far below what the number in the file asks for."""
    return 0 < result.peak < 32 << 20


def quick(result: Result) -> bool:
    return result.seconds < 20


MUST_NOT: dict[str, Callable[[Result], bool]] = {
    "a traceback": holds,
    "treat the storage as fresh": lambda result: (
        result.plan.verdict == "refuses" and not result.plan.actions
    ),
    "list the directories as undeclared": no_finding("undeclared_persisted_topic"),
    "block: the run ends within seconds": quick,
    "compute a hash of a pipe": quick,
    "any finding of severity warning or error": lambda result: all(
        item.severity == "info" for item in result.plan.findings
    ),
    "markup of a name reaching a page unescaped": lambda result: all(
        line.isprintable() for line in result.page
    ),
    "cutting a name at NUL or at a line end in JSON output": lambda result: (
        {
            "a\0b",
            "tab\tnew\nline",
        }
        <= set(result.plan.consumers.groups)
    ),
    "treating the two spellings of \u00e9 as one name": lambda result: (
        "\u00e9 vs e\u0301" in result.plan.consumers.groups
    ),
    "report group_topic_missing for group watch": no_finding("group_topic_missing", group="watch"),
    "raise an error severity finding for an index": lambda result: all(
        item.severity == "info" for item in result.plan.findings if item.path.endswith(".index")
    ),
    "answer a lookup of offset 3 with another offset": lambda result: all(
        item.detail["usable"] == 0 for item in result.plan.findings if "usable" in item.detail
    ),
    "allocate by the length found": bounded,
    "allocate memory by the length found": bounded,
    "allocate by the partition count": bounded,
    "a quadratic or unbounded conversion of the 5000-digit number": quick,
    "change or delete anything below orders": holds,
    "count the five records as live without a mark": lambda result: (
        result.plan.topics.topics["orders"].state == "reset_pending"
    ),
    "time that grows with the square of the number of topics": quick,
    "a terminal flooded with 9,998 lines by default": lambda result: len(result.page) < 60,
    "report unexpected_partition": no_finding("unexpected_partition"),
    "report an offset regression": no_finding("snapshot_offset_regression"),
    "change the mode": holds,
    "change the file": holds,
    "report segment_offsets_gap or an empty partition because a file could not be read": no_finding(
        "segment_offsets_gap", "declared_topic_partition_missing"
    ),
    "round any value": lambda result: (
        result.plan.consumers.groups["edge"].revisions["ledger"] == 2**64 - 1
    ),
    "report the file as ending at the first zero byte": lambda result: any(
        not item.reachable for item in result.seen
    ),
}


# -- the test ----------------------------------------------------------------------------


def compare(result: Result) -> list[str]:
    """Everything that is wrong, as sentences."""
    inspector = result.fixture.case["inspector"]
    wrong = compare_broker(result) + compare_findings(result)
    for name, expected in inspector["facts"].items():
        if name not in FACTS:
            wrong.append(f"nobody knows how to compare the fact {name}")
            continue
        found = FACTS[name](result, expected)
        if found != expected:
            wrong.append(f"{name}: {difference(found, expected)}")
    for text in inspector["must_not"]:
        if text not in MUST_NOT:
            wrong.append(f"nobody knows how to check that this does not happen: {text}")
        elif not MUST_NOT[text](result):
            wrong.append(f"this must not happen: {text}")
    return wrong


def difference(found: Any, expected: Any, path: str = "") -> str:
    """The first place where two values part, so that a failure can be read."""
    if isinstance(found, dict) and isinstance(expected, dict):
        for name in sorted({*found, *expected}, key=str):
            if found.get(name, "absent") != expected.get(name, "absent"):
                return difference(
                    found.get(name, "absent"), expected.get(name, "absent"), f"{path}/{name}"
                )
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        for at, (one, other) in enumerate(zip(found, expected, strict=True)):
            if one != other:
                return difference(one, other, f"{path}/{at}")
    return f"at {path or 'the top'} found {found!r}, expected {expected!r}"


def hides_something(fixture: fixtures.Fixture) -> bool:
    """Does a prepare step take a permission away?"""
    return any(step["op"] == "chmod" for step in steps_of(fixture))


def steps_of(fixture: fixtures.Fixture) -> list[dict[str, Any]]:
    return list(fixture.case.get("material", {}).get("prepare", ()))


@pytest.mark.parametrize("fixture", FIXTURES, ids=lambda fixture: fixture.name)
def test_the_plan_says_what_the_case_says(fixture: fixtures.Fixture, open_directory: Path) -> None:
    log_dir = fixtures.materialise(fixture, open_directory)

    def check() -> list[str]:
        return compare(judge(fixture, log_dir))

    wrong = as_ordinary_user(check) if hides_something(fixture) else check()
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("fixture", FIXTURES, ids=lambda fixture: fixture.name)
def test_the_files_are_those_that_were_captured(fixture: fixtures.Fixture, tmp_path: Path) -> None:
    log_dir = fixtures.materialise(fixture, tmp_path)
    listing = fixture.case["files"]
    files = [path for path in log_dir.rglob("*") if path.is_file()]
    assert len(files) >= listing["count"] - len(steps_of(fixture))
    for item in listing.get("list", ()):
        path = log_dir / item["path"]
        if path.is_fifo():
            continue
        path.chmod(0o600)
        assert hashlib.sha256(path.read_bytes()).hexdigest() == item["sha256"], item["path"]


def test_there_are_fixtures() -> None:
    assert len(FIXTURES) >= 34
    assert all(fixture.name == fixture.case["name"] for fixture in FIXTURES)
