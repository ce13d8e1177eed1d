"""Write the optional steps that fetch from backups what the recovery steps leave there.

``assess`` calls :func:`list_offers`. An ``Offer`` is an optional step: it has a drawback, or only a
person can tell whether it is wanted. A ``Leftover`` is a topic, a group, settings or records that
only a backup has.

In identifiers, a ``copy`` is a backup, and ``directory.named`` has a comparison with each backup
that the user has passed. ``number`` is a backup's position among them. ``leftovers(filled=True)``
omits what a recovery takes from the backups. ``NoPlace`` is raised if no directory can take a
command's output.
"""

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
from inspect_db.incident.replacement import RERUN_FOR_COMMAND
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage import Backup, DirectorySalvage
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
_ADVICE: Final = {
    "absent": "If you need the topic, save it, and run `cursus restore` on the result:",
    "truncated": "If the truncation was a mistake, save them, and run `cursus restore` on the "
    f"result. If the topic has new records, send them with {_SEND} instead:",
    "other_history": "The directory may contain them under other offsets, as after a recovery. "
    f"Compare the saved records before you send any with {_SEND}:",
    "more_records": "This command saves the whole topic, including the records that the directory "
    f"also has. Send only those that you need, with {_SEND}:",
    "settings": "This command saves them in salvage.json:",
}
_ADVICE_FOR_PRECEDING: Final = (
    "They end before the directory's log begins, so they may be from a deleted topic of this name, "
    "and a recovery does not use them. If you send them, they follow the newer records, and "
    f"consumers reprocess them. Send only those that you need, with {_SEND}:"
)


def list_offers(
    directory: DirectorySalvage,
    context: CommandContext,
    *,
    restored: bool,
    installed: Backup | None = None,
) -> Iterator[Offer]:
    """Yield the optional steps, starting with those for the newest backup.

    ``restored`` means that the recovery steps build a new directory. ``installed`` is the backup
    that they install as it is, if any.
    """
    if installed:  # the other backups matter only for what this one lacks
        others = [copy for copy in directory.copies if copy is not installed]
        installed_directory = DirectorySalvage(
            installed.evidence, installed.plan, others, settings=context.settings
        )
        all_leftovers = installed_directory.leftovers(filled=False)
    else:
        all_leftovers = directory.leftovers(filled=restored)
    if restored and not context.archived:
        # A short list must not hide this offer, because it is useless once the consumers run.
        yield from _offer_unproven_positions(directory, context)
    for comparison in newest_first(directory.named):
        copy, number = comparison.copy, directory.named.index(comparison) + 1
        leftovers = [item for item in all_leftovers if item.copy is copy]
        if (
            leftovers
            and not (restored or installed)
            and replacement.can_replace(comparison, context)
        ):
            yield replacement.offer_replacement(directory, comparison, leftovers, context)
        elif len(leftovers) > 1 and _is_of_another_history(comparison, directory.plan):
            yield _offer_whole_salvage(copy, leftovers, context, number)
        else:
            if not (restored or installed) and (taken := _count_taken(directory, copy, leftovers)):
                yield _offer_recovery(directory, copy, taken, context)
                leftovers = [item for item in leftovers if not _is_taken(item, taken)]
            yield from (
                _offer_leftover(item, (installed or directory).plan, context, number)
                for item in leftovers
            )


def _offer_unproven_positions(
    directory: DirectorySalvage, context: CommandContext
) -> Iterator[Offer]:
    """Offer to move groups to commits that may be from an earlier epoch of their topic."""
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
        saved = context.choose_recovery_paths(directory.evidence).salvage
    except output_folder.NoPlace:
        return  # the recovery steps say what is needed, and the next verdict makes this offer
    yield Offer(
        "unproven_positions",  # scripts may run the kind "positions", which skips nothing
        f"Move {listed([group.group for group in groups])} to the last readable commit, before you "
        f"start any consumer. That spares consumers up to "
        f"{counted(records, 'redelivered record')}, but {positions.UNPROVEN_RISK}. "
        f"{cutover.ASK_CONSUMER_TEAM}" + cutover.advise_on_connection(context.settings),
        cutover.reset_command(os.path.join(saved, positions.UNPROVEN_NAME), context.settings),
        records=records,
    )


def _count_taken(
    directory: DirectorySalvage, copy: Backup, leftovers: Sequence[Leftover]
) -> dict[str, int]:
    """Count the records of each topic that a recovery would take from the backup."""
    taken = {item.topic: item.records or 0 for item in leftovers if item.kind == "more_records"}
    for item in directory.leftovers(filled=True) if taken else ():
        if item.copy is copy and item.kind == "more_records":
            taken[item.topic] -= item.records or 0
    # Two histories that have continued differently still share their beginning.
    others = (item.topic for item in leftovers if item.kind == "other_history")
    taken |= {topic: directory.count_shared_head(copy, topic) for topic in others}
    return {topic: count for topic, count in taken.items() if count}


def _is_taken(item: Leftover, taken: Mapping[str, int]) -> bool:
    """Would a recovery take all records of this leftover?"""
    return item.kind == "more_records" and taken.get(item.topic) == item.records


def _offer_recovery(
    directory: DirectorySalvage, copy: Backup, taken: Mapping[str, int], context: CommandContext
) -> Offer:
    """Offer a recovery that brings back records from before the start of a log.

    For any other loss that a backup can fill, the recovery is not optional.
    """
    records = sum(taken.values())
    command, advice = None, "Stop the broker, run this command, and follow its steps:"
    try:
        new_dir = context.choose_recovery_paths(directory.evidence).new_dir
        copies = [os.path.abspath(path) for path in context.fill_from]
        source = directory.plan.log_dir
        command = cutover.recover_command(source, new_dir, fill_from=copies, config=context.config)
    except output_folder.NoPlace as error:
        advice = f"{error} {RERUN_FOR_COMMAND}"
    return Offer(
        "recovery",
        "Recover older records from a backup. "
        f"{copy.label} has {counted(records, 'older record')} of {listed(sorted(taken))}. "
        "Retention may have removed them, or somebody has deleted segments. A recovery puts them "
        f"back in order, but changes all offsets. {advice}",
        command,
        copy.name,
        records=records,
    )


def _is_of_another_history(comparison: Comparison, plan: Plan) -> bool:
    """Does the backup differ in all topics at once, as one from before a recovery does?"""
    logs = comparison.copy.plan.partitions.items()
    shared = {key[0] for key, item in logs if item.log.record_count and key in plan.partitions}
    relations = set(map(comparison.relation, shared))
    # An ``other`` log differs from its first record on, and a ``diverged`` one only later.
    return "other" in relations and relations.isdisjoint({"same", "diverged"})


def _offer_whole_salvage(
    copy: Backup, leftovers: Sequence[Leftover], context: CommandContext, number: int
) -> Offer:
    """Offer to save all records of a backup, which is the ``number``-th on the command line."""
    text = (
        f"{_ACTIONS['other_history']} {copy.label} is from another history, for example from "
        "before a recovery, which renumbers records. It is therefore unknown whether the directory "
        "has all its records. After a recovery, take a new backup and pass that one."
    )
    if absent := sorted(item.topic for item in leftovers if item.kind == "absent"):
        text += f" The directory does not include {listed(absent)}."
    command, advice = None, "This command saves the records:"
    try:
        need = output_folder.Need(cutover.saved_size(output_folder.size_of(copy.evidence)))
        saved = context.new_path(f"from-copy-{number}", need)
        command = f"inspect-db salvage {quote(copy.name)} -o {quote(saved)}"
    except output_folder.NoPlace as error:
        advice = f"{error} {RERUN_FOR_COMMAND}"
    records = sum(item.records or 0 for item in leftovers)
    return Offer("other_history", f"{text} {advice}", command, copy.name, records=records)


def _offer_leftover(item: Leftover, plan: Plan, context: CommandContext, number: int) -> Offer:
    """Offer the command that saves one leftover, or registers its group."""
    command = None
    if item.group is not None:
        advice = "Run this command while the broker is running:"
        words = f"{addresses(context.settings)[0]} -- {quote(item.group)} {quote(item.topic)}"
        command = f"cursus group register{words}"
    else:
        # A topic can have an offer for its settings and another for its records.
        name = item.topic[:100] + "-settings" * (item.kind == "settings")
        need = output_folder.Need(
            cutover.saved_size(output_folder.size_of(item.copy.evidence, item.topic))
        )
        try:
            saved, advice = (
                quote(context.new_path(f"{name}-from-copy-{number}", need)),
                _ADVICE[item.kind],
            )
            command = (
                f"inspect-db salvage {quote(item.copy.name)} --topic={quote(item.topic)} -o {saved}"
            )
        except output_folder.NoPlace as error:
            advice = f"{error} {RERUN_FOR_COMMAND}"
        if item.precedes_log and command:
            advice = _ADVICE_FOR_PRECEDING
        if item.may_have_expired:
            config_hint = (
                ""
                if context.config
                else " (pass --config to check that, which may allow a recovery)"
            )
            advice = f"Retention may have removed them{config_hint}. {advice}"
        if _SEND in _ADVICE[item.kind]:
            advice = warn_of_order(item.topic, plan, item.copy.plan) + advice
        if has_changed(item.copy.plan.findings, item.topic):
            doubt = "In this topic, the backup differs from its checksum list"
            advice = f"{doubt}, so records may be wrong. {advice}"
    text = f"{_ACTIONS.get(item.kind, _SAVE_RECORDS)} {item}. {advice}"
    return Offer(item.kind, text, command, item.copy.name, item.topic, item.group, item.records)


def warn_of_order(topic: str, *plans: Plan) -> str:
    """Return a warning that ends with a space if any plan compacts ``topic``, or else ``""``."""
    definitions = (plan.manifest.by_name.get(topic) for plan in plans)
    if not any(item and "compact" in item.policy.cleanup_policy for item in definitions):
        return ""
    return (
        "The topic is compacted, so a saved record that you send replaces the newer value of its "
        "key. Stop its applications, save its current records with `cursus consume --jsonl`, and "
        "send those again last. "
    )
