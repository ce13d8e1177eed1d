"""What the way out does not take from the named copies, and the commands that get it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from cursus.console.shell import quote
from cursus.console.terminal import counted
from cursus.evidence.checksums import has_changed
from cursus.formats.recovery import positions
from cursus.replay.finding_limits import listed
from cursus.replay.plan import Plan
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.steps import addresses
from inspect_db.check.assessment import Offer
from inspect_db.incident import offset_mapping, output_folder, replacement
from inspect_db.incident.impact import GroupPosition
from inspect_db.incident.losses import loss_of
from inspect_db.incident.replacement import AGAIN
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage import Copy, Directory
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.from_copies import newest_first
from inspect_db.salvage.leftovers import Leftover

_SEND: Final = "`cursus produce --jsonl -f FILE`"
_SAVE_RECORDS: Final = "Save the records that only a backup has."
#: The first sentence of an optional step, if it is not ``_SAVE_RECORDS``.
_ACTIONS: Final = {
    "absent": "Save a topic that only a backup has.",
    "other_history": "Save the records of a backup, to compare them.",
    "settings": "Save the topic settings of a backup.",
    "group": "Register a group that only a backup has.",
}
_THEN: Final = {
    "absent": "If you need the topic, save it, and run `cursus restore` on the result:",
    "truncated": "If the truncation was a mistake, save them, and run `cursus restore` on the "
    f"result. If the topic has new records, send them with {_SEND} instead:",
    "other_history": "The directory may contain them under other offsets, as after a recovery. "
    f"Compare the saved records before you send any with {_SEND}:",
    "more_records": "This command saves the whole topic, including the records that the directory "
    f"also has. Send only those that you need, with {_SEND}:",
    "settings": "This command saves them in salvage.json:",
}
_PRECEDING: Final = (
    "They end before the directory's log begins, so they may be from a deleted topic of this name, "
    "and a recovery does not use them. If you send them, they follow the newer records, and "
    f"consumers reprocess them. Send only those that you need, with {_SEND}:"
)


def offers(
    directory: Directory, at: CommandContext, *, restored: bool, serving: Copy | None = None
) -> Iterator[Offer]:
    """The newest copy comes first.

    ``restored`` means that the way out is a recovery, and ``serving`` is the copy that it puts into
    service.
    """
    if serving:  # the other copies matter only for what this one lacks
        others = [copy for copy in directory.copies if copy is not serving]
        after = Directory(serving.evidence, serving.plan, others, settings=at.settings)
        found = after.leftovers(filled=False)
    else:
        found = directory.leftovers(filled=restored)
    if restored and not at.archived:
        # A short list must not hide this offer, because it is useless once the consumers run.
        yield from _unproven_positions(directory, at)
    for comparison in newest_first(directory.named):
        copy, number = comparison.copy, directory.named.index(comparison) + 1
        own = [item for item in found if item.copy is copy]
        if own and not (restored or serving) and replacement.can_replace(comparison, at):
            yield replacement.offer(directory, comparison, own, at)
        elif len(own) > 1 and _is_of_another_history(comparison, directory.plan):
            yield _whole_salvage(copy, own, at, number)
        else:
            if not (restored or serving) and (taken := _count_taken(directory, copy, own)):
                yield _recovery(directory, copy, taken, at)
                own = [item for item in own if not _is_taken(item, taken)]
            yield from (_of(item, (serving or directory).plan, at, number) for item in own)


def _unproven_positions(directory: Directory, at: CommandContext) -> Iterator[Offer]:
    if not (groups := directory.earlier.unproven):
        return
    readers = [GroupPosition.of(item, exact=False) for item in groups]
    losses = {
        key: loss_of(directory, key, {}, stale=False)
        for key in directory.wanted
        if any(key in item.offsets for item in readers)
    }
    if not (records := sum(offset_mapping.new_offsets(directory, readers, losses))):
        return
    try:
        saved = at.beside(directory.evidence).salvage
    except output_folder.NoPlace:
        return  # the way out says what is needed, and the next verdict makes this offer
    yield Offer(
        "unproven_positions",  # scripts may run the kind "positions", which skips nothing
        f"Move {listed([group.group for group in groups])} to the last readable commit, before you "
        f"start any consumer. That spares consumers up to "
        f"{counted(records, 'redelivered record')}, but {positions.UNPROVEN_RISK}. "
        f"{cutover.ASK_CONSUMER_TEAM}" + cutover.about_connecting(at.settings),
        cutover.reset_command(os.path.join(saved, positions.UNPROVEN_NAME), at.settings),
        records=records,
    )


def _count_taken(directory: Directory, copy: Copy, own: Sequence[Leftover]) -> dict[str, int]:
    """The records of each topic that a recovery would take from the copy."""
    taken = {item.topic: item.records or 0 for item in own if item.kind == "more_records"}
    for item in directory.leftovers(filled=True) if taken else ():
        if item.copy is copy and item.kind == "more_records":
            taken[item.topic] -= item.records or 0
    # Two histories that have continued differently still share their beginning.
    others = (item.topic for item in own if item.kind == "other_history")
    taken |= {topic: directory.count_shared_head(copy, topic) for topic in others}
    return {topic: count for topic, count in taken.items() if count}


def _is_taken(item: Leftover, taken: Mapping[str, int]) -> bool:
    return item.kind == "more_records" and taken.get(item.topic) == item.records


def _recovery(
    directory: Directory, copy: Copy, taken: Mapping[str, int], at: CommandContext
) -> Offer:
    """Only records before the start of a log get here. Any other loss makes this the way out."""
    records = sum(taken.values())
    command, then = None, "Stop the broker, run this command, and follow its steps:"
    try:
        new_dir = at.beside(directory.evidence).new_dir
        copies = [os.path.abspath(path) for path in at.fill_from]
        source = directory.plan.log_dir
        command = cutover.recover_command(source, new_dir, fill_from=copies, config=at.config)
    except output_folder.NoPlace as error:
        then = f"{error} {AGAIN}"
    return Offer(
        "recovery",
        "Recover older records from a backup. "
        f"{copy.label} has {counted(records, 'older record')} of {listed(sorted(taken))}. "
        "Retention may have removed them, or somebody has deleted segments. A recovery puts them "
        f"back in order, but changes all offsets. {then}",
        command,
        copy.name,
        records=records,
    )


def _is_of_another_history(comparison: Comparison, plan: Plan) -> bool:
    """A recovery writes every log again, so an earlier copy differs in all topics at once."""
    logs = comparison.copy.plan.partitions.items()
    shared = {key[0] for key, item in logs if item.log.record_count and key in plan.partitions}
    relations = set(map(comparison.relation, shared))
    return "other" in relations and relations.isdisjoint({"same", "diverged"})


def _whole_salvage(copy: Copy, found: Sequence[Leftover], at: CommandContext, number: int) -> Offer:
    text = (
        f"{_ACTIONS['other_history']} {copy.label} is from another history, for example from "
        "before a recovery, which renumbers records. It is therefore unknown whether the directory "
        "has all its records. After a recovery, take a new backup and pass that one."
    )
    if absent := sorted(item.topic for item in found if item.kind == "absent"):
        text += f" The directory does not include {listed(absent)}."
    command, then = None, "This command saves the records:"
    try:
        need = output_folder.Need(cutover.saved_size(output_folder.size_of(copy.evidence)))
        saved = at.new_path(f"from-copy-{number}", need)
        command = f"inspect-db salvage {quote(copy.name)} -o {quote(saved)}"
    except output_folder.NoPlace as error:
        then = f"{error} {AGAIN}"
    records = sum(item.records or 0 for item in found)
    return Offer("other_history", f"{text} {then}", command, copy.name, records=records)


def _of(item: Leftover, plan: Plan, at: CommandContext, number: int) -> Offer:
    command = None
    if item.group is not None:
        then = "Run this command while the broker is running:"
        words = f"{addresses(at.settings)[0]} -- {quote(item.group)} {quote(item.topic)}"
        command = f"cursus group register{words}"
    else:
        # A topic can have an offer for its settings and another for its records.
        name = item.topic[:100] + "-settings" * (item.kind == "settings")
        need = output_folder.Need(
            cutover.saved_size(output_folder.size_of(item.copy.evidence, item.topic))
        )
        try:
            saved, then = quote(at.new_path(f"{name}-from-copy-{number}", need)), _THEN[item.kind]
            command = (
                f"inspect-db salvage {quote(item.copy.name)} --topic={quote(item.topic)} -o {saved}"
            )
        except output_folder.NoPlace as error:
            then = f"{error} {AGAIN}"
        if item.precedes_log and command:
            then = _PRECEDING
        if item.may_have_expired:
            known = (
                "" if at.config else " (pass --config to check that, which may allow a recovery)"
            )
            then = f"Retention may have removed them{known}. {then}"
        if _SEND in _THEN[item.kind]:
            then = warn_of_order(item.topic, plan, item.copy.plan) + then
        if has_changed(item.copy.plan.findings, item.topic):
            doubt = "In this topic, the backup differs from its checksum list"
            then = f"{doubt}, so records may be wrong. {then}"
    text = f"{_ACTIONS.get(item.kind, _SAVE_RECORDS)} {item}. {then}"
    return Offer(item.kind, text, command, item.copy.name, item.topic, item.group, item.records)


def warn_of_order(topic: str, *plans: Plan) -> str:
    """Sentences with a space at their end if one of the directories compacts ``topic``."""
    found = (plan.manifest.by_name.get(topic) for plan in plans)
    if not any(item and "compact" in item.policy.cleanup_policy for item in found):
        return ""
    return (
        "The topic is compacted, so a saved record that you send replaces the newer value of its "
        "key. Stop its applications, save its current records with `cursus consume --jsonl`, and "
        "send those again last. "
    )
