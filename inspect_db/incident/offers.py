"""Write the optional steps that fetch from backups what the recovery steps leave there.

``inspect-db verdict`` prints the steps that recover a damaged directory. Afterwards, a backup may
still have *leftovers* that the directory lacks: a topic, a group, settings or records. Only a
person knows whether, say, a deleted topic is still wanted. So it gets an ``Offer``: an explanation,
and a command that the operator may run.

For each backup, :func:`list_offers` takes the first case that applies:

* The backup has everything that the directory has, and more: offer to replace the directory.
* All its topics have other records at the same offsets (another *history*): offer to *salvage* the
  whole backup, that is, to export its records as JSON lines.
* Otherwise, offer a command for each leftover.

The backups from before an earlier recovery get none of these, but one line that names them all.
:func:`announce_doubt` needs no backup.

``backup_number`` is a backup's position on the command line, which keeps output paths apart.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cursus import layout
from cursus.console.shell import quote, quote_operands
from cursus.console.terminal import format_quantity
from cursus.evidence.checksums import may_fail_checksum
from cursus.formats.recovery import positions
from cursus.formats.recovery.event_order import MERGE_EVENTS_ADVICE
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.replay.finding_limits import format_names
from cursus.replay.plan import Plan
from inspect_db.bootstrap import cutover
from inspect_db.check.assessment import Impact, Offer, Step
from inspect_db.check.steps import PlannedStep, compose_text
from inspect_db.incident import impact, output_folder, replacement
from inspect_db.incident.damage import Damage
from inspect_db.incident.losses import count_loss
from inspect_db.incident.replacement import RERUN_FOR_COMMAND
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage import Backup, DirectorySalvage
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.from_copies import sort_newest_first
from inspect_db.salvage.backups.leftovers import Leftover
from inspect_db.salvage.backups.superseded import describe_superseded
from inspect_db.salvage.leftover_search import list_leftovers

_SEND: Final = "`cursus produce --jsonl -f FILE`"
_LOSS_MEASURES: Final = frozenset({"destroyed", "changed", "left_out", "possibly_missing"})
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
_CAUSES: Final = {
    "unknown": "No broker has recorded why they are gone",
    "lost": "They were lost, and retention has removed later records since",
    "accepted_loss": "An operator has accepted their loss",
}
_KINDS_SENT_BY_HAND: Final = frozenset({"truncated", "other_history", "more_records"})
_ADVICE_FOR_PRECEDING: Final = f"Send only those that you need, with {_SEND}:"


def list_offers(
    directory: DirectorySalvage,
    context: CommandContext,
    *,
    rebuilds: bool,
    installed: Backup | None = None,
) -> Iterator[Offer]:
    """Yield the optional steps, starting with those for the newest backup.

    ``rebuilds`` means that the recovery steps build a new directory. ``installed`` is the backup
    that they install as it is, if any.

    ``directory`` has the damaged directory and its backups. A rebuild fills gaps from the backups,
    so fewer leftovers remain ``after_filling``.
    """
    if installed:  # the other backups matter only for what this one lacks
        others = [it.backup for it in directory.backup_comparisons if it.backup is not installed]
        installed_directory = DirectorySalvage(
            installed.evidence, installed.plan, others, settings=context.settings
        )
        all_leftovers = list_leftovers(installed_directory, after_filling=False)
    else:
        all_leftovers = list_leftovers(directory, after_filling=rebuilds)
    if rebuilds and not (context.is_copy or directory.keeps_offsets):
        # This offer is useless once consumers run, so it comes first, in case the list is cut off.
        yield from _offer_unproven_positions(directory, context)
    keeps_directory = not (rebuilds or installed)
    plan = installed.plan if installed else directory.plan
    passed_backups = [backup for backup in directory.backups if backup.source is not None]
    for comparison in sort_newest_first(directory.backup_comparisons):
        backup = comparison.backup
        backup_number = passed_backups.index(backup) + 1
        leftovers = [item for item in all_leftovers if item.backup is backup]
        if leftovers and keeps_directory and replacement.can_replace(comparison, context):
            yield replacement.offer_replacement(directory, comparison, leftovers, context)
        elif len(leftovers) > 1 and _is_of_another_history(comparison, directory.plan):
            yield _offer_whole_salvage(backup, leftovers, context, backup_number)
        else:
            yield from (_offer_leftover(item, plan, context, backup_number) for item in leftovers)
    for name, change in directory.scrub.backup_changes.items():
        text = (
            f"Check the disk of the backups, and make a new one. {name} no longer matches its "
            "checksum list, so the comparison with it is incomplete. "
            f"{change.path}: {change.message}."
        )
        yield Offer("damaged_backup", text, command=None)
    if unused := directory.superseded_backups:
        # Without a ``backup_path``, because the verdict's last line would ask to look at it.
        yield Offer("unused_backup", f"{describe_superseded(unused)}.", command=None)


def select_staying_out(offers: Iterable[Offer]) -> tuple[Step, ...]:
    """Return the steps that save records of a copy which a repair could be expected to put back.

    Nobody expects that of a topic that was deleted or truncated.
    """
    kinds = {"more_records", "other_history"}
    return tuple(Step(it.text, it.command) for it in offers if it.kind in kinds)


def ask_about_mount(directory: DirectorySalvage, removals: Sequence[Leftover]) -> Iterator[Offer]:
    """Ask whether a broker has started on an empty volume, if the directory looks like that."""
    if directory.plan.holds_nothing and not directory.plan.in_use:
        return  # ``replacement`` advises on an empty directory
    partitions = directory.plan.partitions.values()
    if not removals or any(RESTORE_PRODUCER in it.producers.from_log for it in partitions):
        return  # a recovery explains why no record is the same
    # Later backups can be those of the wrong volume.
    comparison = min(directory.backup_comparisons, key=lambda it: it.backup.recency)
    backup = comparison.backup
    # Only the broker of the backup can have truncated one of its topics.
    gone = [it for it in removals if it.backup is backup and it.kind != "truncated"]
    records = sum(item.records or 0 for item in gone)
    if records and _has_begun_anew(comparison, {item.topic for item in gone}):
        text = (
            "Is the right volume mounted? The directory does not continue "
            f"{backup.label}, and lacks at least {records:,} of its records. "
            "If the broker has started on an empty volume, stop it and its applications. "
            "Save the new records with `inspect-db salvage` before a mount hides them. Then "
            f"mount the right volume, start the broker, and send those that you need with {_SEND}."
        )
        yield Offer("other_volume", text, command=None)


def _has_begun_anew(comparison: Comparison, removed_topics: set[str]) -> bool:
    """The history of the groups decides. Without any, all topics with records must be gone."""
    used = {key[0] for key, it in comparison.backup.plan.partitions.items() if it.log.record_count}
    if layout.INTERNAL_TOPIC not in used:
        return used <= removed_topics
    is_unrelated = comparison.find_relation(layout.INTERNAL_TOPIC) in {"other", "unproven"}
    return is_unrelated and not comparison.is_backup_an_ancestor


def _offer_unproven_positions(
    directory: DirectorySalvage, context: CommandContext
) -> Iterator[Offer]:
    """Offer to move groups to their last readable commits, which may not fit today's logs.

    After damage to ``__consumer_offsets``, a group's last readable commit may be from before a
    truncation of its topic. Using it saves redeliveries, but could skip records.
    """
    if not (groups := directory.consumers.fallback_offsets.unproven):
        return
    losses = {
        key: count_loss(directory, key, commits={}, stale=False)
        for key in directory.partitions_to_save
        if any(key in item.offsets_by_partition() for item in groups)
    }
    if not (records := impact.count_read(directory, losses, groups)):
        return
    try:
        salvage_dir = context.choose_recovery_paths(directory.evidence).salvage
    except output_folder.NoOutputDirectory:
        return  # the recovery steps say what is needed, and the next verdict makes this offer
    names = format_names([group.group for group in groups])
    spared = format_quantity(records, "redelivered record")
    step = (
        PlannedStep(
            "offsets", f"Move {names} to the last readable commit, before you start any consumer."
        )
        .with_notes("before", cutover.ASK_CONSUMER_TEAM)
        .with_notes(
            "after", f"That spares consumers up to {spared}, but {positions.UNPROVEN_RISK}."
        )
        .with_notes("connection", cutover.advise_on_connection(context.settings))
    )
    yield Offer(
        # Not the kind "positions": scripts may run that one, because it never skips records.
        "unproven_positions",
        compose_text(step),
        cutover.reset_command(os.path.join(salvage_dir, positions.UNPROVEN_NAME), context.settings),
        records=records,
    )


def announce_doubt(
    damage: Damage, rows: Sequence[Impact], context: CommandContext
) -> Iterator[Offer]:
    """Say why a recovery will not be complete, although the ``rows`` count no lost record.

    An unfinished last record or a damaged snapshot is such a reason.
    """
    signs = [text for loss in damage.losses.values() for text in loss.loss_signs]
    if signs and not any(row.measure in _LOSS_MEASURES for row in rows):
        repairs = damage.salvage.keeps_offsets and not context.is_copy
        program = "cursus repair" if repairs else "recover"
        text = f"`{program}` will warn that records may be missing. The reason: {signs[0]}."
        yield Offer("recovery_doubt", text, command=None)


def _is_of_another_history(comparison: Comparison, plan: Plan) -> bool:
    """Does the backup differ in all topics at once, as one from before a recovery does?"""
    logs = comparison.backup.plan.partitions.items()
    shared = {key[0] for key, item in logs if item.log.record_count and key in plan.partitions}
    relations = set(map(comparison.find_relation, shared))
    # An ``other`` log differs from its first record on, and a ``diverged`` one only later.
    return "other" in relations and relations.isdisjoint({"same", "diverged"})


def _offer_whole_salvage(
    backup: Backup, leftovers: Sequence[Leftover], context: CommandContext, backup_number: int
) -> Offer:
    """Offer to save all records of a backup."""
    text = (
        f"{_ACTIONS['other_history']} {backup.label} is from another history, for example from "
        "before a recovery with new offsets. It is therefore unknown whether the directory has all "
        "its records. After such a recovery, take a new backup and pass that one."
    )
    if absent := sorted(item.topic for item in leftovers if item.kind == "absent"):
        text += f" The directory does not include {format_names(absent)}."
    command, advice = None, "This command saves the records:"
    try:
        need = output_folder.SpaceNeeded(
            cutover.estimate_salvage_bytes(output_folder.sum_file_sizes(backup.evidence))
        )
        salvage_dir = context.choose_new_path(f"from-copy-{backup_number}", need)
        command = f"inspect-db salvage {quote(backup.name)} -o {quote(salvage_dir)}"
    except output_folder.NoOutputDirectory as error:
        advice = f"{error} {RERUN_FOR_COMMAND}"
    records = sum(item.records or 0 for item in leftovers)
    return Offer("other_history", f"{text} {advice}", command, backup.name, records=records)


def _offer_leftover(
    item: Leftover, plan: Plan, context: CommandContext, backup_number: int
) -> Offer:
    """Offer the command that saves one leftover, or registers its group."""
    command: str | None = None
    if item.group is not None:
        advice = "Run this command while the broker is running:"
        arguments = quote_operands(item.group, item.topic)
        command = f"cursus group register{context.broker_option} {arguments}"
    else:
        try:
            command = _build_salvage_command(item, context, backup_number)
            advice = _ADVICE_FOR_PRECEDING if item.precedes_log else _ADVICE[item.kind]
        except output_folder.NoOutputDirectory as error:
            advice = f"{error} {RERUN_FOR_COMMAND}"
        advice = " ".join([*_list_warnings(item, plan), advice])
    text = f"{_ACTIONS.get(item.kind, _SAVE_RECORDS)} {item}. {advice}"
    return Offer(
        kind=item.kind,
        text=text,
        command=command,
        backup_path=item.backup.name,
        topic=item.topic,
        group=item.group,
        records=item.records,
    )


def _build_salvage_command(item: Leftover, context: CommandContext, backup_number: int) -> str:
    name = item.topic[:100]  # leaves room in a file name
    if item.kind == "settings":
        name += "-settings"  # the topic can have another offer for its records
    size = cutover.estimate_salvage_bytes(
        output_folder.sum_file_sizes(item.backup.evidence, item.topic)
    )
    target = quote(
        context.choose_new_path(
            f"{name}-from-copy-{backup_number}", output_folder.SpaceNeeded(size)
        )
    )
    return f"inspect-db salvage {quote(item.backup.name)} --topic={quote(item.topic)} -o {target}"


def _list_warnings(item: Leftover, plan: Plan) -> Iterator[str]:
    """Yield what the operator must know before using the saved records."""
    if may_fail_checksum(item.backup.plan.findings, item.topic):
        yield "In this topic, the backup differs from its checksum list, so records may be wrong."
    definitions = [it.manifest.by_name.get(item.topic) for it in (plan, item.backup.plan)]
    is_event_sourced = any(it and it.event_sourcing for it in definitions)
    if is_event_sourced and item.kind == "more_records":
        yield (
            "The broker refuses a saved event whose version a newer event has taken, so let the "
            "application append it as a new event."
        )
    elif is_event_sourced and item.kind in _KINDS_SENT_BY_HAND:
        yield f"{MERGE_EVENTS_ADVICE}."
    is_compacted = any(it and "compact" in it.policy.cleanup_policy for it in definitions)
    if is_compacted and item.kind in _KINDS_SENT_BY_HAND:
        yield (
            "The topic is compacted, so a saved record that you send replaces the newer value of "
            "its key. Stop its applications, save its current records with "
            "`cursus consume --jsonl`, and send those again last."
        )
    if item.precedes_log:
        yield (
            "They end before the directory's log begins, so they may be from a deleted topic of "
            "this name, and a recovery does not use them."
        )
    if item.needs_confirmation:
        yield f"If it was not deleted, pass --same-topic={item.topic}, which may allow a recovery."
    if item.cause:
        yield f"{_CAUSES[item.cause]}, so a recovery does not put them back."
    if item.precedes_log or item.cause:
        yield "If you send them, they follow the newer records, and consumers reprocess them."
