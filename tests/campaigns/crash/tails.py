"""Say from the bytes of a crash state which unsynced tails a start must refuse, and why.

This is the oracle for docs/spec/README.md, decisions 13 and 100, so it follows the length fields
itself. No other file can prove a tail that a crash has left, with one exception: some workloads
commit offsets past the end of a log, as any client can. Only these offsets come from the ``plan``.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from campaigns.crash.memory import Leaf, Tree
from cursus.broker.startup_report import find_losses
from cursus.catalogue.findings import Finding, FormatError
from cursus.formats.record import decode
from cursus.layout import INTERNAL_TOPIC, JOURNAL
from cursus.replay.plan import Plan

_SEGMENT = re.compile(
    r"(?P<stem>(?P<topic>.+)/partition_(?P<number>\d+))_segment_(?P<base>\d+)\.log"
)


class RefusedTail(NamedTuple):
    path: str
    position: int
    reason: str


class ZeroedRecord(NamedTuple):
    """From ``block`` on, which is inside the frame at ``position``, a log has only zeros."""

    position: int
    block: int
    end: int
    is_valid: bool


def find_zeroed_record(data: bytes) -> ZeroedRecord | None:
    written = len(data.rstrip(b"\0"))
    block = written + -written % 4096
    position, _ = _walk_frames(data[:block], overhead=4)
    end = position + 4 + int.from_bytes(data[position : position + 4])
    if not position < written <= block < end <= len(data):
        return None
    try:
        decode(data[position + 4 : end])
    except FormatError:
        return ZeroedRecord(position, block, end, is_valid=False)
    return ZeroedRecord(position, block, end, is_valid=True)


def hides_zeros(path: str, data: bytes) -> bool:
    """Can the unwritten blocks at the end of this file pass for a part of a value?"""
    zeroed = _SEGMENT.fullmatch(path) and find_zeroed_record(data)
    return zeroed.is_valid if zeroed else path.endswith("_snapshots.dat")


def list_refused_tails(tree: Tree, plan: Plan) -> Iterator[RefusedTail]:
    """Yield the tails of the journal and of the active segments that are outside the rule."""
    if journal := tree.get(JOURNAL):
        end, _ = _walk_frames(journal.data, overhead=8)
        is_zeros = len(journal.data) > end + 4 and not any(journal.data[end : end + 4])
        if is_zeros and (reason := _explain_zeros(journal.data, end)):
            yield RefusedTail(JOURNAL, end, reason)
    active = {match["stem"]: match for match in map(_SEGMENT.fullmatch, sorted(tree)) if match}
    for partition, name in active.items():
        path = name[0]
        data = tree[path].data
        end, records = _walk_frames(data, overhead=4)
        is_zeros = data[end : end + 4] == bytes(4)
        is_torn_commit = end < len(data) and name["topic"] == INTERNAL_TOPIC
        checkpoint = tree.get(f"{partition}.hwm") or Leaf(b"")
        reason = _explain_zeros(data, end) if is_zeros else None
        if (zeroed := find_zeroed_record(data)) and not zeroed.is_valid:
            end, records = _walk_frames(data[: zeroed.block], overhead=4)
            is_zeros, reason = True, _explain_zeroed_record(data, zeroed)
        if reason:
            yield RefusedTail(path, end, reason)
        elif (is_zeros or is_torn_commit) and not checkpoint.data.strip().isdigit():
            tail = "zeros" if is_zeros else "a torn commit"
            yield RefusedTail(path, end, f"{tail} without a checkpoint")
        elif is_zeros:
            committed = _find_highest_commit(plan, name["topic"], int(name["number"]))
            if committed > int(name["base"]) + records:
                yield RefusedTail(path, end, "zeros below a committed offset")


def cut_tails(tree: Tree, tails: Iterable[RefusedTail]) -> Tree:
    """Remove the tails, so that the rest can be checked: nothing acknowledged may go with them."""
    cut = dict(tree)
    for path, position, _ in tails:
        leaf = tree[path]
        cut[path] = Leaf(leaf.data[:position], leaf.mode, leaf.mtime_ns)
    return cut


def list_changed_records(plan: Plan) -> list[Finding]:
    """No crash changes a synced record, so each is a false alarm, also beside a refusal."""
    return [item for item in plan.findings if item.code == "record_changed"]


def count_checked_records(plan: Plan) -> int:
    return sum(scan.checked_records for it in plan.partitions.values() for scan in it.log.segments)


def list_false_alarms(plan: Plan, tree: Tree) -> list[Finding]:
    """Return the changed records and the losses that a start reports.

    It may report a commit past the end of a log, and zeros in the place of a snapshot.
    """
    return list_changed_records(plan) or [
        item
        for item in find_losses(plan)
        if item.code != "committed_offset_out_of_range"
        if item.code != "snapshot_zeroed" or not _has_zeroed_snapshot(tree[item.path].data)
    ]


def _has_zeroed_snapshot(data: bytes) -> bool:
    """Does a snapshot begin with two zeros? They are the length of its key, which is never 0."""
    position = 0
    while key_bytes := int.from_bytes(data[position : position + 2]):
        position += 2 + key_bytes + 12  # the key, the version and the length of the payload
        position += int.from_bytes(data[position - 4 : position])
    return data[position : position + 2] == bytes(2)


def _find_highest_commit(plan: Plan, topic: str, partition: int) -> int:
    offsets = [it.offsets.get(topic, {}).get(partition, 0) for it in plan.consumers.groups.values()]
    for state in plan.journal.transactions.values():
        if state.state in {"open", "committing"}:
            offsets += [
                it.offset for it in state.offsets if (it.topic, it.partition) == (topic, partition)
            ]
    return max(offsets, default=0)


def _walk_frames(data: bytes, overhead: int) -> tuple[int, int]:
    """Return the end of the complete frames, and their number."""
    end = count = 0
    while 0 < (length := int.from_bytes(data[end : end + 4])) <= len(data) - end - overhead:
        end += overhead + length
        count += 1
    return end, count


def _explain_zeroed_record(data: bytes, zeroed: ZeroedRecord) -> str | None:
    """Return why the zeros in an invalid record could be damage, or ``None``."""
    if len(data) - zeroed.block <= 4096:
        return "one block of zeros inside a record"
    if zeroed.block < zeroed.position + 4:
        return "zeros inside a length field"
    return None if any(data[zeroed.block - 512 :]) else "zeros that fill their sector"


def _explain_zeros(data: bytes, start: int) -> str | None:
    """Return why the zeros from ``start`` on could be damage, or ``None``."""
    if any(data[start:]):
        return "data after zeros"
    if start == 0 or (start - 1) // 4096 != (len(data) - 1) // 4096:
        return "zeros in a new block"
    sector = (start + 3) // 512 * 512
    if any(data[sector:]):
        return None
    is_inside_full_block = len(data) % 4096 == 0 and 512 <= sector % 4096 < 3584
    if is_inside_full_block and sector < start and any(data[start - 41 :]):
        return None
    return "zeros that fill their sector"
