"""A plan drops finished transactions, and still answers like a loop over all records."""

from collections import Counter
from dataclasses import replace

import pytest
from msgspec import structs
from support.transaction_histories import NOW, TOPIC, write_history

from cursus import layout
from cursus.broker.partition.visibility import Visibility
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import control_record
from cursus.replay import startup
from cursus.replay.batches import ColumnBatch
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ScannedRecord, columns_of
from inspect_db.load.scan.cache import CacheError, decode_rows, encode_rows

CONTRADICTS = {b"commit": {"open", "aborted"}, b"abort": {"open", "committing", "committed"}}


def plan_of(log_dir):
    with LogDirectory.at(str(log_dir)) as evidence:
        return startup.plan(evidence, None, NOW)


def key_of(record):
    return record.transactional_id, record.epoch


class Reference:
    """docs/spec/journal.md, sections 4 and 5, for one partition, with an entry for every record."""

    def __init__(self, log, journal):
        self.log, self.journal = log, journal
        # Retention explains missing records, and the finding about a gap names them itself.
        self.is_whole = [it.offset for it in log] == list(range(len(log)))
        self.markers = {key_of(it): it for it in log if it.transaction_marker}
        self.open = [
            it
            for it in log
            if it.transactional_id and it.transaction_state == b"open" and not it.transaction_marker
        ]

    def state(self, name, epoch, *, expired=False):
        known = self.journal.get(name.decode())
        return known.state if known and known.epoch == epoch and known.expired <= expired else None

    def decide(self, name, epoch):
        return (state, epoch) if (state := self.state(name, epoch)) else None

    def findings(self):
        for key, marker in self.markers.items():
            if self.state(*key, expired=True) in CONTRADICTS[marker.transaction_marker]:
                yield "txn_marker_decision_conflict", key[0].decode(), key[1]
        for key in map(key_of, self.open):
            if key not in self.markers and self.state(*key) not in {"open", "committing"}:
                yield "txn_record_unresolved", key[0].decode(), key[1]

    def outcome(self, record):
        marker, decision = self.markers.get(key_of(record)), self.decide(*key_of(record))
        if marker is None or marker.offset < record.offset:
            return None
        state = "committed" if marker.transaction_marker == b"commit" else "aborted"
        return state if decision in {None, (state, marker.control_coordinator_epoch)} else None

    def stable(self, high):
        firsts = {key_of(it): it for it in reversed(self.open)}.values()
        return min((it.offset for it in firsts if not self.outcome(it)), default=high)

    def shows(self, record):
        if record.transaction_marker or record.transaction_state == b"aborted":
            return False
        plain = not (record.transactional_id or record.transaction_state)
        return plain or self.outcome(record) == "committed"

    def unwritten(self, state, partition):
        """The sequences of a commit that the log lacks, and whether it lacks the marker."""
        key = (state.id.encode(), state.epoch)
        own = [it for it in self.open if key_of(it) == key]
        staged = [it.message.sequence for it in state.messages if it.partition == partition]
        missing = [it for it in staged if it not in {record.sequence for record in own}]
        marker = self.markers.get(key)
        last = marker and all(it.offset < marker.offset for it in own)
        return missing, bool(staged) and not (last and marker.transaction_marker == b"commit")


def check_consumers(partition, reference):
    log, visibility = partition.log, Visibility(partition.transactions)
    stable = visibility.advance_last_stable_offset(reference.decide, log.log_start, log.next_offset)
    assert stable == reference.stable(log.next_offset)
    for record in (it for it in reference.log if it.offset < stable):
        shown = reference.shows(record)
        assert visibility.is_record_visible(record, reference.decide, log.next_offset) == shown
        if not shown and not record.transaction_marker:
            assert key_of(record) in visibility.find_maybe_hidden_keys(
                record.offset, record.offset + 1
            )
    offsets = sorted(it.offset for it in reference.markers.values())
    assert partition.transactions.marker_offsets().tolist() == offsets
    assert visibility.markers_between(100, 200) == sum(100 <= it < 200 for it in offsets)
    assert partition.transactions.count_markers(200) == sum(it < 200 for it in offsets)


def check_commits(plan, references, journal):
    """What the plan writes for decided commits, and which finished ones it misses in the logs."""
    due, missed = set(), set()
    for state in journal.values():
        for number, reference in enumerate(references):
            missing, unmarked = reference.unwritten(state, number)
            if state.state == "committing" and (missing or unmarked):
                due.add((state.id, number, *missing))
            elif state.state == "committed" and (missing or unmarked) and reference.is_whole:
                missed.add(state.id)
    appends = (it.records for commit in plan.commits for it in commit.appends)
    assert due == {
        (last.transactional_id.decode(), last.partition, *(it.sequence for it in records))
        for *records, last in appends
    }
    code = "committed_transaction_missing_in_log"
    assert missed == {it.detail["transactional_id"] for it in plan.findings if it.code == code}


@pytest.mark.slow
def test_random_histories_are_judged_like_a_loop_over_their_records(tmp_path, size):
    seen = Counter()
    for seed in range(size(60, 1500)):
        history = write_history(tmp_path / str(seed), seed)
        plan = plan_of(tmp_path / str(seed))
        references = [Reference(log, history.journal) for log in history.logs]

        found = Counter(
            (it.code, it.detail["transactional_id"], it.detail["epoch"])
            for it in plan.findings
            if it.code in {"txn_marker_decision_conflict", "txn_record_unresolved"}
        )
        assert found == Counter(it for each in references for it in each.findings()), seed
        keys = sorted(
            key_of(it) for each in references for it in (*each.open, *each.markers.values())
        )
        assert plan.transaction_epochs == {name.decode(): epoch for name, epoch in keys}, seed
        for number, reference in enumerate(references):
            partition = plan.partitions[TOPIC, number]
            check_consumers(partition, reference)
            last = {it.producer_id.decode(): it for it in reference.log if it.sequence}
            assert {name: (it.epoch, it.sequence, it.offset) for name, it in last.items()} == {
                name: structs.astuple(it) for name, it in partition.producers.from_log.items()
            }, seed
            seen["settled"] += len(partition.transactions.settled_offsets)
            seen["reused"] += len(partition.transactions.reused)
        if plan.verdict != "refuses":
            check_commits(plan, references, history.journal)
        seen.update(it.code for it in plan.findings)
        seen.update([plan.verdict, *("commit" for it in plan.commits if it.appends)])
    for case in (
        *("settled", "reused", "commit", "refuses", "txn_marker_decision_conflict"),
        *("txn_record_unresolved", "committed_transaction_missing_in_log"),
    ):
        assert seen[case], case


def commits(count):
    """Transactions of one record by five IDs."""
    for number in range(count):
        epoch, name = number // 5, b"id-%d" % (number % 5)
        record = Record(b"t", 0, 2 * number, name, 1, epoch, transactional_id=name)
        yield structs.replace(record, transaction_state=b"open")
        marker = control_record.commit_marker(name.decode(), epoch, TOPIC, 0)
        yield structs.replace(marker, offset=2 * number + 1)


@pytest.mark.parametrize("per_segment", [61, 10_000])
def test_a_plan_keeps_no_object_for_a_finished_transaction(tmp_path, per_segment):
    """Segments of 61 records are not read as columns."""
    records = list(commits(2000))
    (tmp_path / TOPIC).mkdir()
    declared = topic_manifest.TopicDefinition(TOPIC, 1, 1, 1, 1)
    (tmp_path / layout.MANIFEST).write_bytes(topic_manifest.encode([declared]))
    for base in range(0, len(records), per_segment):
        frames = map(encode_frame, records[base : base + per_segment])
        (tmp_path / TOPIC / layout.segment_log(0, base)).write_bytes(b"".join(frames))
    index = plan_of(tmp_path).partitions[TOPIC, 0].transactions
    assert (index.data_records, index.markers) == ({}, {})
    assert index.settled_offsets.tolist() == list(range(1, 4000, 2))
    assert index.settled_epochs == {b"id-%d" % number: 399 for number in range(5)}


@pytest.mark.parametrize(
    "change",
    [
        {"size": 19},
        {"size": 0},
        {"size": -20},
        {"ids": (b"id-0",)},
        {"lowest": (0,) * 6},
        {"lowest": (0, 1 << 31, 0, 0, 0, 0, 0)},
        {"lowest": (-1,) * 7},
        {"above": (b"\xff" * 160,) * 7},
        {"above": (bytes(60),) * 7},
    ],
)
def test_stored_columns_that_no_scan_makes_are_refused(change):
    ref = SegmentRef("t/log", TOPIC, 0, 0, 0, True, False, False, False)
    columns = columns_of([ScannedRecord(90 * it.offset, 90, it) for it in commits(20)])
    rows = ColumnBatch(ref, columns, reachable=True).to_rows()
    stored = decode_rows(ref, encode_rows(rows))
    assert sorted(stored.settled.columns().marker_position) == list(range(90, 3600, 180))
    assert (stored.markers, stored.transactions) == (20, ())
    changed = replace(rows, settled=structs.replace(rows.settled, **change))
    with pytest.raises(CacheError):
        decode_rows(ref, encode_rows(changed))


def test_an_index_that_visits_a_batch_has_the_transactions_that_were_packed_into_columns():
    ref = SegmentRef("t/log", TOPIC, 0, 0, 0, True, False, False, False)
    records = list(commits(20))
    columns = columns_of([ScannedRecord(90 * it.offset, 90, it) for it in records])
    rows = ColumnBatch(ref, columns, reachable=True).to_rows()
    index = TransactionIndex(TOPIC, 0)
    index.visit(rows)
    assert rows.transactions == ()
    assert [index.is_committed(key_of(it)) for it in records] == [True] * 40
