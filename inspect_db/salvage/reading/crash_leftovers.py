"""Find the files that an interrupted operation has left, and that hold no data.

A salvage reports them, because a loss can leave files with the same names. A rebuild reads the
directory without them, so that a crash adds no loss to the damage in other files. The startup check
says which findings a crash explains. This module also demands that nothing speaks against that.
"""

from collections.abc import Collection, Iterator, Sequence

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.layout import FileKind
from cursus.replay.index_check import index_prefix
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.losses import select_damage
from cursus.replay.plan import Plan
from cursus.replay.survey.topics import is_leftover
from cursus.replay.suspects import StoragePart, collect_suspects, have_common_part
from inspect_db.check import classification


def find_crash_leftovers(
    evidence: Evidence, plan: Plan, backups: Sequence[Plan], newer_topics: Collection[str]
) -> set[str]:
    """Return their paths. A backup has newer settings of the ``newer_topics`` than the manifest."""
    paths = {*_list_unused_indexes(evidence, plan, backups), *_list_uncompacted_indexes(plan)}
    if is_manifest_current(plan):
        paths.update(it.path for it in _list_undeclared(evidence, plan, newer_topics))
    return paths


def is_manifest_current(plan: Plan) -> bool:
    """Is the manifest readable, and does no file show a later change?"""
    is_readable = plan.manifest.present and plan.manifest.definitions is not None
    by_kind = classification.classify_by_code(plan)
    return is_readable and not classification.is_manifest_outdated(by_kind)


def _list_unused_indexes(evidence: Evidence, plan: Plan, backups: Sequence[Plan]) -> Iterator[str]:
    """Yield the index of each segment that a broker was beginning, and that never had a record."""
    codes = codes_with(Trait.SHOWS_LATER_DATA) | codes_with(Trait.AHEAD_OF_LOG)
    short = collect_suspects((it for it in select_damage(plan.findings) if it.code in codes), plan)
    for key, partition in plan.partitions.items():
        log = partition.log
        for item in log.findings:
            index = evidence.get(item.path) if item.code == "index_without_log" else None
            if index is None or not partition.may_have_begun_segment(base := index.base or 0):
                continue
            if base == log.next_offset:
                # The first record creates the checksum file, if the broker writes such files.
                checksums = plan.topics.topics[log.topic].partitions[log.partition].checksums
                ends = (it.partitions[key].log.log_end for it in backups if key in it.partitions)
                if (
                    max(checksums, default=base) >= base
                    or max(ends, default=0) > base
                    or have_common_part([StoragePart(*key)], short)
                ):
                    continue
            if (entries := index_prefix(evidence, index)) is not None and not entries.offsets:
                yield index.path


def _list_uncompacted_indexes(plan: Plan) -> Iterator[str]:
    """Yield each index that is older than its compacted log, whose marker proves the log's size."""
    too_long = {it.path for it in plan.findings if it.code == "index_entry_beyond_log"}
    for partition in plan.partitions.values():
        closed = (it.segment for it in partition.log.segments[:-1] if it.segment.gaps_allowed)
        yield from too_long.intersection(layout.index_of_log(it.path) for it in closed)


def _list_undeclared(evidence: Evidence, plan: Plan, newer: Collection[str]) -> Iterator[Entry]:
    """Yield what the creation, growth or deletion of a topic has left, unless it has any data."""
    for name, topic in plan.topics.topics.items():
        if name in newer:
            continue
        entries = list(evidence.children(name))
        if topic.definition is None:
            is_empty = all(_holds_nothing(evidence, it) for it in entries)
            if is_empty and name != layout.INTERNAL_TOPIC:
                yield from (it for it in evidence.entries if it.path.partition("/")[0] == name)
            continue
        # A partition gets its other files only after the manifest has declared it.
        added = [it for it in entries if (it.partition or 0) >= topic.definition.partitions]
        if all(_is_empty_log(it) for it in added):
            yield from added


def _holds_nothing(evidence: Evidence, entry: Entry) -> bool:
    inside = (it.kind for it in evidence.children(entry.path))
    return _is_empty_log(entry) or is_leftover(entry.kind, entry.type, inside)


def _is_empty_log(entry: Entry) -> bool:
    return (entry.kind, entry.type, entry.base, entry.size) == (FileKind.SEGMENT_LOG, "file", 0, 0)
