"""Each named query gives the answer that is known beforehand.

What is known comes from the ground truth of a fixture (``expected.json``, the
facts, faults and findings of ``case.json``), from the payloads of the records
themselves, or from a fault that is made here; never from running the query.
"""

import json
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace
from support import database_help as help_

from cursus.formats.record import Record, decode, encode_frame
from inspect_db import fixtures, load
from inspect_db.db.database import open_database
from inspect_db.sql import catalogue, session

Rows = list[tuple[Any, ...]]
SMALL = "small-healthy"
LOG = "{}/partition_{}_segment_{:020}.log"


class Case(NamedTuple):
    """One question, and how its answer is known."""

    query: str
    fixture: str
    columns: str
    parameters: dict[str, str]
    expected: Callable[[], Rows]
    ordered: bool


CASES: list[Case] = []


def answers(
    query: str, fixture: str, columns: str, ordered: bool = False, **parameters: str
) -> Callable[[Callable[[], Rows]], Callable[[], Rows]]:
    """The decorated function says which rows the query gives on a fixture."""

    def add(expected: Callable[[], Rows]) -> Callable[[], Rows]:
        CASES.append(Case(query, fixture, columns, parameters, expected, ordered))
        return expected

    return add


# -- what is known -----------------------------------------------------------------------


@cache
def read_ground_truth(name: str) -> Any:
    return json.loads((help_.ROOT / name / "expected.json").read_text("utf-8"))


@cache
def case(name: str) -> Any:
    return json.loads((help_.ROOT / name / "case.json").read_text("utf-8"))


def facts(name: str) -> Any:
    return case(name)["inspector"]["facts"]


def expected_findings(name: str, code: str) -> list[dict[str, Any]]:
    """Findings of one code that the case demands."""
    return [item for item in case(name)["inspector"]["findings"] if item["code"] == code]


def partitions(name: str) -> Iterator[tuple[str, dict[str, Any]]]:
    for topic, item in read_ground_truth(name)["topics"].items():
        for part in item["partitions"]:
            yield topic, part


def committed(name: str) -> Iterator[tuple[str, str, int, int, dict[str, Any]]]:
    """Group, topic, partition, offset, group as the workload knows it."""
    for group, item in read_ground_truth(name)["consumer_groups"].items():
        for topic, offsets in item.get("committed", {}).items():
            for partition, offset in offsets.items():
                yield group, topic, int(partition), offset, item


def frames(path: Path) -> Iterator[tuple[int, Record, int]]:
    """Position, record and length of each frame of a log that is whole."""
    data = path.read_bytes()
    at = 0
    while at < len(data):
        end = at + 4 + int.from_bytes(data[at : at + 4], "big")
        yield at, decode(data[at + 4 : end]), end - at
        at = end


def undecided(name: str) -> Iterator[tuple[str, dict[str, Any]]]:
    for transactional_id, item in read_ground_truth(name)["transactions"].items():
        if item["state"] in {"open", "committing"}:
            yield transactional_id, item


# -- faults made here --------------------------------------------------------------------

MADE: dict[str, Callable[[Path], object]] = {}


def make_faulty_log_dir(fault: Callable[[Path], object]) -> str:
    """A log directory of SMALL with a fault; returns its name."""
    MADE[fault.__name__] = fault
    return fault.__name__


@cache
def database_of(name: str) -> Path:
    if name not in MADE:
        return help_.database_of(name)
    folder = help_.temporary_folder("cursus-query-")
    directory = fixtures.materialise(help_.FIXTURES[SMALL], folder)
    waiting = [MADE[name]]
    if name != "grows_under_the_reader":
        waiting.pop()(directory)

    def progress(_: int, __: int) -> None:
        if waiting:
            waiting.pop()(directory)

    target = folder / "broker.db"
    options = load.BuildOptions(help_.FIXTURES[SMALL].as_of)
    load.build(str(directory), str(target), options, progress)
    return target


def rewrite(path: Path, change: Callable[[Record], Record]) -> None:
    path.write_bytes(b"".join(encode_frame(change(record)) for _, record, _ in list(frames(path))))


@make_faulty_log_dir
def skips_a_version(directory: Path) -> None:
    rewrite(
        directory / LOG.format("quotes", 0, 127),
        lambda r: (
            replace(r, aggregate_version=r.aggregate_version + 1) if r.key == b"quote-0002" else r
        ),
    )


@make_faulty_log_dir
def lost_the_last_events(directory: Path) -> None:
    path = directory / LOG.format("quotes", 0, 127)
    path.unlink()
    path.with_suffix(".index").unlink()


@make_faulty_log_dir
def retention_was_faster(directory: Path) -> None:
    for base in (0, 170, 337):
        path = directory / LOG.format("payments", 0, base)
        path.unlink()
        path.with_suffix(".index").unlink()


@make_faulty_log_dir
def topic_that_nobody_declared(directory: Path) -> None:
    shutil.copytree(directory / "visits", directory / "visits-2025")


@make_faulty_log_dir
def grows_under_the_reader(directory: Path) -> None:
    with (directory / LOG.format("visits", 0, 0)).open("ab") as log:
        log.write(b"\0")


@make_faulty_log_dir
def producer_skips_and_repeats(directory: Path) -> None:
    """The last record of desk-1 skips one sequence; the last one of desk-2 repeats one."""
    log = directory / LOG.format("orders", 0, 501)
    desks: dict[bytes, list[Record]] = {b"desk-1": [], b"desk-2": []}
    for _, record, _ in frames(log):
        if record.producer_id in desks:
            desks[record.producer_id].append(record)
    skips, repeats = desks[b"desk-1"][-1], desks[b"desk-2"][-1]
    becomes = {skips.offset: skips.sequence + 1, repeats.offset: repeats.sequence - 1}
    rewrite(log, lambda r: replace(r, sequence=becomes.get(r.offset, r.sequence)))


# -- the catalogue -----------------------------------------------------------------------


@answers("aggregate_gaps", SMALL, "key")
@answers("aggregate_snapshots_ahead", SMALL, "key")
@answers("changed_files", SMALL, "path")
@answers("checkpoints", SMALL, "path")
@answers("rejected_records", SMALL, "code")
@answers("groups_of_missing_topics", SMALL, "group_name")
@answers("groups_of_missing_topics", "empty-manifest", "group_name")
@answers("historical_offsets", SMALL, "group_name")
@answers("segment_seams", SMALL, "path")
@answers("staged_offsets", SMALL, "group_name")
@answers("recovery_actions", SMALL, "kind")
@answers("recovery_actions", "damaged-length-bit-flip", "kind")
def nothing() -> Rows:
    return []


@answers("topic_history", SMALL, "event group_name epoch", True, topic="drafts")
def topic_that_was_deleted() -> Rows:
    assert "drafts" not in read_ground_truth(SMALL)["topics"]
    tombstone = read_ground_truth(SMALL)["consumer_groups"]["draft-bot"]["epoch"]
    return [("deleted", None, None), ("group_ended", "draft-bot", tombstone - 1)]


@answers("never_received", "damaged-missing-segment", "partition reason", group="default-group")
def hole_before_a_group_without_commits() -> Rows:
    return [(0, "missing")]


@answers("forward_steps", SMALL, "epoch revision last_offset", group="stock-sync", limit="99")
def commits_of_one_partition() -> Rows:
    logs = help_.log_dir(SMALL).glob("__consumer_offsets/*.log")
    written = (json.loads(record.payload) for log in logs for _, record, _ in frames(log))
    return [
        (item["epoch"], item["revision"], item["offsets"][0]["offset"] - 1)
        for item in written
        if (item["group"], item["type"]) == ("stock-sync", "offset_snapshot")
    ]


@answers("aggregate_gaps", skips_a_version, "topic partition key expected found")
def version_that_was_skipped() -> Rows:
    log = help_.log_dir(SMALL) / LOG.format("quotes", 0, 127)
    first = next(r.aggregate_version for _, r, _ in frames(log) if r.key == b"quote-0002")
    return [("quotes", 0, "quote-0002", first, first + 1)]


@answers("aggregate_snapshots_ahead", lost_the_last_events, "key snapshot_version log_version")
def saved_states_above_what_is_left() -> Rows:
    (part,) = read_ground_truth(SMALL)["topics"]["quotes"]["partitions"]
    log = help_.log_dir(SMALL) / LOG.format("quotes", 0, 0)
    left = Counter(r.key.decode() for _, r, _ in frames(log))
    saved = {key: item["version"] for key, item in part["latest_snapshots"].items()}
    return [(key, saved[key], left[key]) for key in saved if saved[key] > left[key]]


@answers("changed_files", grows_under_the_reader, "path kind")
def file_that_grew() -> Rows:
    return [(LOG.format("visits", 0, 0), "segment_log")]


@answers("checkpoints", "damaged-cut-at-4096", "path topic partition stored actual difference")
def checkpoint_ahead() -> Rows:
    return [
        (f["path"], f["topic"], f["partition"], f["hwm"], f["log_end"], f["hwm"] - f["log_end"])
        for f in expected_findings("damaged-cut-at-4096", "hwm_checkpoint_ahead_of_log")
    ]


@answers("checkpoints", "shop-killed", "topic partition stored actual")
def checkpoints_behind_or_not_there() -> Rows:
    return [
        (topic, part["partition"], part["hwm_checkpoint"], part["log_end"])
        for topic, part in partitions("shop-killed")
        if part["hwm_checkpoint"] != part["log_end"]
    ]


@answers("ignored_commits", "recreated-group-wrong-order", "disposition")
def snapshots_of_an_older_life() -> Rows:
    return [
        (item["disposition"],)
        for item in case("recreated-group-wrong-order")["special_facts"]["dispositions"]
        if item["disposition"] == "snapshot_fenced_epoch"
    ]


@answers(
    "ignored_commits",
    "registration-lost-first-segment-missing",
    "group_name disposition current_epoch",
)
def snapshots_that_nobody_owns() -> Rows:
    orphans = facts("registration-lost-first-segment-missing")["orphan_records"]
    return [("dispatch", "snapshot_no_lifecycle", None)] * orphans


@answers(
    "orphan_consumer_records", "registration-lost-first-segment-missing", "group_name disposition"
)
def records_that_the_metric_counts() -> Rows:
    return [("dispatch", "snapshot_no_lifecycle")] * 2


@answers("stalled_partitions", SMALL, "partition moved_revision commits_since", group="packing")
def commits_with_the_last_offset() -> Rows:
    logs = help_.log_dir(SMALL).glob("__consumer_offsets/*.log")
    written = (json.loads(record.payload) for log in logs for _, record, _ in frames(log))
    revisions = [
        item["revision"]
        for item in written
        if item["group"] == "packing" and {"partition": 1, "offset": 564} in item.get("offsets", ())
    ]
    return [(1, min(revisions), len(revisions) - 1)]


@answers("findings_by_code", "case-colliding-topics", "code severity times", ordered=True)
def what_was_found() -> Rows:
    counts = Counter(
        item["code"] for item in case("case-colliding-topics")["inspector"]["findings"]
    )
    return [(code, "error", times) for code, times in sorted(counts.items())]


@answers("other_files", "fifo-as-journal", "path type")
def pipes_and_the_lock() -> Rows:
    faults = case("fifo-as-journal")["fault"]
    return [(item["path"], "fifo") for item in faults] + [(".cursus.lock", "file")]


@answers("rejected_records", "offset-goes-backwards", "code group_name path position")
def the_record_that_refuses() -> Rows:
    name = "offset-goes-backwards"
    return [
        (f["code"], f["group"], f["path"], f["position"])
        for f in expected_findings(name, "snapshot_offset_regression")
    ]


@answers("rejected_records", "json-oddities-in-offsets-topic", "path position")
def twelve_payloads() -> Rows:
    """Without the codes: the case leaves one of them open."""
    findings = case("json-oddities-in-offsets-topic")["inspector"]["findings"]
    assert len(findings) == facts("json-oddities-in-offsets-topic")["corrupt_records"]
    return [(item["path"], item["position"]) for item in findings]


@answers("groups_of_missing_topics", "group-topic-gone", "group_name topic epoch")
def group_of_a_topic_that_is_gone() -> Rows:
    epochs = {name: item["epoch"] for name, item in facts("group-topic-gone")["groups"].items()}
    findings = expected_findings("group-topic-gone", "group_topic_missing")
    return [(f["group"], f["topic"], epochs[f["group"]]) for f in findings]


@answers("historical_offsets", "legacy-august", "group_name topic partition committed_offset")
def offsets_of_august() -> Rows:
    maximum_offsets = read_ground_truth("legacy-august")["historical_maximum_offsets"]
    return [
        (*where.split("/"), int(partition), offset)
        for where, offsets in maximum_offsets.items()
        for partition, offset in offsets.items()
    ]


@answers("keys_with_most_versions", SMALL, "key records", ordered=True, topic="quotes", limit="5")
def longest_streams() -> Rows:
    (part,) = read_ground_truth(SMALL)["topics"]["quotes"]["partitions"]
    return sorted(part["streams"].items(), key=lambda item: (-item[1], item[0]))[:5]


@answers("largest_records", SMALL, "length", ordered=True, limit="7")
def longest_frames() -> Rows:
    logs = help_.log_dir(SMALL).glob("*/*.log")
    lengths = sorted((length for log in logs for _, _, length in frames(log)), reverse=True)
    return [(length,) for length in lengths[:7]]


@answers(
    "missing_markers",
    "open-transaction-without-journal",
    "transactional_id producer_epoch topic partition written_records first_offset",
)
def no_journal_knows_it() -> Rows:
    findings = expected_findings("open-transaction-without-journal", "txn_record_unresolved")
    first = facts("open-transaction-without-journal")["last_stable_offset"]["orders/0"]
    ids = {(f["transactional_id"], f["epoch"]) for f in findings}
    return [(*one, "orders", 0, len(findings), first) for one in ids]


@answers("files_to_back_up", "segment-name-other-base", "path size")
def all_but_the_lock() -> Rows:
    files = case("segment-name-other-base")["files"]["list"]
    return [(f["path"], f["size"]) for f in files if f["path"] != ".cursus.lock"]


@answers("producers_only_in_checkpoint", "damaged-missing-segment", "topic partition producer")
def producers_without_records() -> Rows:
    """Known to the checkpoint by the ground truth, and in no record that is left."""
    rows: Rows = []
    for topic, part in partitions("damaged-missing-segment"):
        pattern = f"{topic}/partition_{part['partition']}_*.log"
        logs = help_.log_dir("damaged-missing-segment").glob(pattern)
        left = {record.producer_id.decode() for log in logs for _, record, _ in frames(log)}
        known = part["producers_checkpoint"]
        rows += [(topic, part["partition"], name) for name in known if name not in left]
    assert rows
    return rows


SEAMS = "topic partition base_offset previous_last first_offset seam"


@answers("segment_seams", "damaged-missing-segment", SEAMS)
def hole_of_one_segment() -> Rows:
    (fault,) = case("damaged-missing-segment")["fault"]
    first, last = fault["offsets"]
    return [("orders", 0, last + 1, first - 1, last + 1, "gap")]


@answers("segment_seams", "merge-leftover-overlap", "base_offset previous_last seam")
def offsets_that_are_there_twice() -> Rows:
    findings = expected_findings("merge-leftover-overlap", "segment_offsets_overlap")
    return [(f["first"], f["previous_last"], "overlap") for f in findings]


@answers(
    "staged_offsets",
    "shop-healthy",
    "transactional_id state group_name topic partition staged_offset committed_offset",
)
def what_would_be_committed() -> Rows:
    now = {row[:3]: row[3] for row in committed("shop-healthy")}
    return [
        (
            transactional_id,
            item["state"],
            *(staged[key] for key in ("group", "topic", "partition", "offset")),
            now.get((staged["group"], staged["topic"], staged["partition"])),
        )
        for transactional_id, item in undecided("shop-healthy")
        for staged in item["staged_offsets"] or ()
    ]


@answers("recovery_steps", "damaged-length-bit-flip", "step outcome", ordered=True)
def second_step_is_the_end() -> Rows:
    end = case("damaged-length-bit-flip")["broker"]["step"]
    words = ["passed"] * (end - 1) + ["refuses"] + ["not_reached"] * (5 - end)
    return list(enumerate(words, 1))


@answers("transaction_history", "journal-last-length-huge", "transactional_id producer_epoch")
def frames_before_the_damage() -> Rows:
    known = facts("journal-last-length-huge")
    ((transactional_id, item),) = known["transactions"].items()
    return [(transactional_id, item["epoch"])] * known["journal_frames"]


@answers("journal_records", SMALL, "key topic partition outcome in_log", transaction="batch-open")
def records_of_the_open_transaction() -> Rows:
    staged = read_ground_truth(SMALL)["transactions"]["batch-open"]["staged_messages"]
    return [(item["key"], item["topic"], item["partition"], "open", 0) for item in staged]


@answers("recovery_actions", "zero-tail-of-three-bytes", "kind path position")
def one_tail_is_cut() -> Rows:
    repairs = case("zero-tail-of-three-bytes")["broker"]["repairs"]
    return [("cut_log", item["path"], item["position"]) for item in repairs]


@answers("orphan_contents", "orphan-with-a-checkpoint", "topic answer named_topic in_live_log")
def the_orphan_is_no_copy() -> Rows:
    return [(case("orphan-with-a-checkpoint")["broker"]["path"], "keep", "refunds", 0)]


def run_named_query(query: str, fixture: str, columns: str, parameters: dict[str, str]) -> Rows:
    connection = open_database(str(database_of(fixture)))
    try:
        names, rows = session.run(connection, catalogue.get(query), parameters)
        places = [names.index(column) for column in columns.split()]
        return [tuple(row[place] for place in places) for row in rows]
    finally:
        connection.close()


@pytest.mark.parametrize(
    "item", CASES, ids=lambda c: f"{c.query}-{c.fixture}-{c.expected.__name__}"
)
def test_a_named_query_returns_the_expected_rows(item: Case) -> None:
    rows = run_named_query(item.query, item.fixture, item.columns, item.parameters)
    expected = item.expected()
    if not item.ordered:
        rows, expected = sorted(rows, key=repr), sorted(expected, key=repr)
    assert rows == expected


def test_every_query_has_a_known_answer_that_is_not_empty() -> None:
    asked = {item.query for item in CASES if item.expected is not nothing}
    questions = {path.stem for path in (help_.ROOT / "questions").glob("*.json")}
    asked.add("written_between")  # no fixture has times, so test_record_times.py asks it
    assert asked | questions == set(catalogue.named_queries())
    assert not asked & questions


def test_history_of_transactions_ends_where_the_workload_ended() -> None:
    rows = run_named_query(
        "transaction_history", SMALL, "transactional_id producer_epoch revision state", {}
    )
    known = read_ground_truth(SMALL)["transactions"]
    assert len(rows) == read_ground_truth(SMALL)["journal"]["frames"]
    assert {row[0]: row[1:] for row in rows} == {
        name: (item["epoch"], item["revision"], item["state"]) for name, item in known.items()
    }
    ours = run_named_query(
        "transaction_history", SMALL, "transactional_id", {"transaction": "batch-open"}
    )
    assert ours
    assert set(ours) == {("batch-open",)}


def test_every_parameter_filters_the_rows() -> None:
    """A value that nothing has leaves no row: no parameter is ignored."""
    for query in catalogue.named_queries().values():
        if query.databases or "payloads" in query.needs:
            continue
        strange = {"name": "nobody", "integer": "4294967295", "time": "1999-01-01T00:00:00Z"}
        required = {item.name: strange[item.kind] for item in query.parameters if item.required}
        for item in query.parameters:
            if item.name != "limit":
                value = "2999-01-01T00:00:00Z" if item.name == "since" else strange[item.kind]
                parameters = required | {item.name: value}
                try:
                    rows = run_named_query(query.name, "shop-healthy", "", parameters)
                except catalogue.QueryError as error:
                    assert "'nobody'" in str(error)  # noqa: PT017
                else:
                    assert rows == [], (query.name, item.name)
