"""Tell the operator what a startup has found and changed, in the log and for the metrics.

The *plan* is the result of the startup check. The advice in its findings is written for somebody
who has not started the broker yet, so it is never logged here. Once the storage is open, the next
step is the same for every loss: stop the broker, and run ``inspect-db verdict``.

Source: docs/spec/broker.md, sections 5 and 10.
"""

import logging
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, SupportsFloat

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.console.display import safe_text
from cursus.console.name_lists import format_names
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.changed_records import CHANGED_ADVICE, RECORD_CHANGED
from cursus.replay.losses import find_signs_of_loss, is_unsynced_tail, select_faults
from cursus.replay.openings import Opening, Write
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_names, find_involved_parts, find_suspects
from cursus.replay.verdict_text import (
    MAX_MESSAGE_LENGTH,
    describe_lost_data,
    format_location,
    headline,
)
from cursus.settings.logs import COMPACT, LogSettings, topic_settings

_logger = logging.getLogger(__name__)

#: The log shows this many findings of each code, and changes of each kind. There can be millions.
_MAX_EXAMPLES: Final = 3
#: The log shows every change of these kinds, because nothing else records the removed bytes.
_CUTS: Final = frozenset({"cut_log", "cut_journal", "cut_aggregate_snapshots"})
#: What the broker has done, for each kind of action.
CHANGES: Final[Mapping[str, str]] = {
    "cut_log": "removed an incomplete record from the end of a log",
    "skip_lost_offsets": "continued a log after its lost offsets, which consumers will skip",
    "create_index": "created an offset index",
    "truncate_index": "truncated an offset index",
    "remove_stale_marker": "removed an outdated compaction marker",
    "remove_temp": "removed a temporary file",
    "remove_deleted_segment": "deleted a segment that retention had removed from its log",
    "create_internal_topic": f"created {layout.INTERNAL_TOPIC}",
    "grow_internal_topic": f"added partitions to {layout.INTERNAL_TOPIC}",
    "resume_truncation": "finished the truncation of a topic",
    "create_journal": "created an empty transaction journal",
    "cut_journal": "removed an incomplete frame from the end of the transaction journal",
    "expire_transaction": "removed expired transactions from the transaction journal",
    "finish_transaction": "finished the commit of a transaction",
    "raise_hwm": "raised a high watermark to the end of its log",
    "lower_hwm": "lowered a high watermark, so new records get the offsets of the lost records",
    "rebuild_checkpoint": "rebuilt a checkpoint from its log",
    "rebuild_aggregate_index": "rebuilt an aggregate index from its log",
    "cut_aggregate_snapshots": "removed an incomplete aggregate snapshot",
}


# -- what is lost -----------------------------------------------------------------------


def find_losses(plan: Plan) -> list[Finding]:
    """Return the findings that mean, or can mean, that a broker starts without some of its data.

    These are the findings for which the verdict fails, except those that a crash leaves too.
    An alert after every power cut would teach the operator to ignore it.
    """
    certain = [item for item in select_faults(plan.findings) if item.effect == "data_missing"]
    return certain + [
        item
        for item in find_signs_of_loss(plan.findings)
        if item.effect != "data_missing" and not _can_follow_from_crash(item, plan)
    ]


def _can_follow_from_crash(item: Finding, plan: Plan) -> bool:
    """Can a crash that has lost no acknowledged data leave this sign of loss?"""
    name = layout.classify(tuple(item.path.split("/")), directory=False)
    topic = plan.topics.topics.get(name.topic or item.path)
    if topic is not None and topic.state == "resumable":
        return True  # the broker was deleting these files, to truncate the topic
    if item.code == "index_without_log":
        partition = plan.partitions.get((name.topic or "", name.partition or 0))
        if partition is not None and partition.is_opened_by_broker and name.base is not None:
            return partition.may_have_begun_segment(name.base)
    return item.code in codes_with(Trait.CRASH_LEAVES)


def count_losses(plan: Plan) -> Counter[tuple[str, str]]:
    """Count the results of :func:`find_losses` by topic and code.

    The topic is empty for a loss outside the declared topics, such as one in the transaction
    journal. So the manifest limits the number of keys, and has validated their names.
    """
    return Counter(
        (topic, item.code) for item in find_losses(plan) for topic in _find_topics(item, plan)
    )


def _find_topics(item: Finding, plan: Plan) -> Iterable[str]:
    """Return the declared topics that a loss is about, or one empty name."""
    declared = plan.after.definitions if plan.after is not None else {}
    for parts in (find_suspects(item, plan), find_involved_parts([item], plan)):
        if topics := [name for name in collect_names(parts) if name in declared]:
            return topics
    return [""]


# -- the log ----------------------------------------------------------------------------


def report_check(plan: Plan, seconds: float) -> None:
    """Log one line about the startup check, which took ``seconds``."""
    losses = find_losses(plan)
    verdict = plan.verdict
    if verdict == "starts_with_damage" and not losses:
        verdict = "starts_with_repairs"  # an unfinished commit has the missing records
    records = sum(partition.log.record_count for partition in plan.partitions.values())
    _logger.info(
        "checked %s and %s in %.1f s: %s",
        format_quantity(len(plan.topics.topics), "topic"),
        format_quantity(records, "record"),
        seconds,
        headline(verdict, losses)[0].lower(),
    )


def report_retention(settings: LogSettings, definitions: Iterable[TopicDefinition]) -> None:
    """Log one line about which records are kept. ``settings`` are those of the broker."""
    limits = []
    if _is_limit(hours := settings.log_retention_hours):
        limits.append(f"for {float(hours):,.10g} {'hour' if hours == 1 else 'hours'}")
    if _is_limit(size := settings.log_retention_bytes):
        limits.append(f"until their partition exceeds {int(size):,} bytes")

    def is_exception(topic: TopicDefinition) -> bool:
        policy = topic.policy
        if topic.event_sourcing:
            return bool(limits)
        has_own_retention = bool(policy.retention_hours or policy.retention_bytes)
        return has_own_retention or COMPACT in topic_settings(settings, topic).policies

    names = sorted(
        it.name for it in definitions if it.name != layout.INTERNAL_TOPIC and is_exception(it)
    )
    _logger.info(
        "records are kept %s, unless their topic %s (such topics now: %s)",
        " or ".join(limits) or "for ever",
        "has its own retention, is compacted or stores events"
        if limits
        else "has its own retention or is compacted",
        format_names(names) if names else "none",
    )


def _is_limit(value: object) -> bool:
    """A program can give the engine a limit that is no number. Such a limit deletes nothing."""
    return isinstance(value, SupportsFloat) and float(value) > 0


def report_startup(plan: Plan) -> None:
    """Log the losses and the changes, after the broker has carried out ``plan``."""
    losses = find_losses(plan)
    if changed := [item for item in losses if item.code == RECORD_CHANGED]:
        examples = [*map(_describe_finding, changed[:_MAX_EXAMPLES])]
        found = "\n".join(_format_examples(RECORD_CHANGED, examples, len(changed)))
        _logger.error(
            "the broker has started, but records are corrupt\n%s\n%s", found, CHANGED_ADVICE
        )
    if losses := [item for item in losses if item.code != RECORD_CHANGED]:
        _logger.warning("%s", "\n".join(_format_losses(plan, losses)))
    elif plan.openings and not plan.holds_nothing and _logger.isEnabledFor(logging.INFO):
        lines = ["the broker has made these changes at startup; no action is needed"]
        lines += _format_changes(plan)
        if any(map(is_unsynced_tail, plan.findings)):
            lines.append(
                "No file shows that the removed bytes were durable. They can have held "
                "acknowledged data only if the disk has lost a synced write."
            )
        _logger.info("%s", "\n".join(lines))


def _format_losses(plan: Plan, losses: Sequence[Finding]) -> Iterator[str]:
    topics = sorted({topic for item in losses for topic in _find_topics(item, plan)} - {""})
    is_certain = any(it.effect == "data_missing" or "continues_at" in it.detail for it in losses)
    result = f"the broker has started, but data {'is' if is_certain else 'may be'} missing"
    if topics:
        result += f" in {'topics' if len(topics) > 1 else 'topic'} {format_names(topics)}"
    yield result
    yield "What the broker has found"
    by_code: dict[str, list[Finding]] = {}
    for item in losses:
        by_code.setdefault(item.code, []).append(item)
    for code, items in by_code.items():
        yield from _format_examples(
            code, [*map(_describe_finding, items[:_MAX_EXAMPLES])], len(items)
        )
    if plan.openings:
        yield "What the broker has done"
        yield from _format_changes(plan)
    yield "What to do now"
    yield "  1. Save this message. A later check may no longer find everything that it lists."
    yield "  2. Stop the applications and the broker, because new writes make a repair harder."
    yield "  3. Run this command, and follow the recovery steps that it prints."
    yield "     If you have a backup, add --fill-from BACKUP."
    yield "     If the broker has a configuration file, add --config FILE."
    yield f"       inspect-db verdict {quote(os.path.abspath(plan.log_dir))}"


def _describe_finding(item: Finding) -> str:
    text = f"{format_location(item, length=False)}: {safe_text(item.message, MAX_MESSAGE_LENGTH)}"
    lost = describe_lost_data(item.lost)
    return f"{text} (lost: {lost})" if lost else text


def _format_changes(plan: Plan) -> Iterator[str]:
    by_kind: dict[str, list[Opening]] = {}
    for opening in plan.openings:
        by_kind.setdefault(opening.action.kind, []).append(opening)
    for kind, group in by_kind.items():
        shown = group if kind in _CUTS else group[:_MAX_EXAMPLES]
        examples = [_describe_change(opening) for opening in shown]
        yield from _format_examples(CHANGES.get(kind, kind), examples, len(group))


def _describe_change(opening: Opening) -> str:
    action = opening.action
    where = safe_text(action.path)
    match opening.changes:
        case [Write(checked_stamp=before, size=size)] if before and action.kind in _CUTS:
            where += f", {format_quantity(before.size - size, 'byte')} from byte {size}"
    return f"{where}: {safe_text(action.message, MAX_MESSAGE_LENGTH)}"


def _format_examples(title: str, examples: Sequence[str], count: int) -> Iterator[str]:
    yield f"  {title} ({count:,} times)" if count > 1 else f"  {title}"
    yield from (f"    {text}" for text in examples)
    if count > len(examples):
        yield f"    … and {count - len(examples):,} more"
