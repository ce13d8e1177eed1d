"""What the way out does not take from the named copies, and the commands that get it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus import layout
from cursus.evidence.checksums import changed_backup, has_changed
from cursus.formats import positions
from cursus.formats.shell import quote
from cursus.formats.terminal import counted
from cursus.replay.limited import listed
from cursus.replay.losses import select_faults
from cursus.replay.plan import Plan
from inspect_db.bootstrap.steps import addresses
from inspect_db.incident import places
from inspect_db.incident.result import Offer
from inspect_db.incident.way_out import CommandContext
from inspect_db.recovery import route
from inspect_db.salvage import Copy, Directory
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.expiry import expiry
from inspect_db.salvage.from_copies import newest_first
from inspect_db.salvage.leftovers import Leftover

_SEND: Final = "`cursus produce --jsonl -f FILE`"
_AGAIN: Final = "Then run `inspect-db verdict` again for the command."
_THEN: Final = {
    "absent": "If you need it, save it, and run `cursus restore` on the result:",
    "truncated": "If that was a mistake, save them, and run `cursus restore` on the result. If the "
    f"topic has new records, send them with {_SEND} instead:",
    "other_history": "Whether the directory has them under other offsets, as after a recovery, is "
    f"unknown. So save them, and compare before you send any with {_SEND}:",
    "more_records": "This saves the whole topic, with the records that the directory has too. Send "
    f"only those that you need, with {_SEND}:",
    "settings": "This command saves them in salvage.json:",
}


def offers(directory: Directory, at: CommandContext, *, restored: bool) -> Iterator[Offer]:
    """The newest copy comes first. ``restored`` means that the way out is a recovery."""
    found = directory.leftovers(filled=restored)
    if restored and not at.archived:
        # A short list must not hide this offer, because it is useless once the consumers run.
        yield from _positions(directory, at)
    for comparison in newest_first(directory.named):
        copy, number = comparison.copy, directory.named.index(comparison) + 1
        own = [item for item in found if item.copy is copy]
        whole = not (restored or comparison.is_past) and _can_serve(copy, at)
        if own and whole and comparison.has_all_of_the_directory():
            yield _replacement(directory, comparison, own, at)
        elif len(own) > 1 and _is_of_another_history(comparison, directory.plan):
            yield _whole_salvage(copy, own, at, number)
        else:
            yield from (_of(item, at, number) for item in own)


def _positions(directory: Directory, at: CommandContext) -> Iterator[Offer]:
    if not (dated := directory.dated_positions):
        return
    try:
        saved = at.beside(directory.evidence).salvage
    except places.NoPlace:
        return  # the way out says what is needed, and the next verdict makes this offer
    yield Offer(
        "positions",
        f"{dated.origin} ({dated.date}) has offsets of "
        f"{listed([group.group for group in dated.groups])}. The application's owner can restore "
        "them when the new broker runs, before the consumers start. Then these groups repeat only "
        f"what they have read since that day.{route.about_connecting(at.settings)}",
        route.reset_command(os.path.join(saved, positions.dated_name(dated.date)), at.settings),
        copy=dated.origin,
    )


def _can_serve(copy: Copy, at: CommandContext) -> bool:
    """Would ``cursus replace`` take the copy, and would a broker open all its logs?"""
    source, plan = copy.source, copy.plan
    on_disk = source is not None and source.kind == "directory" and source.archive is None
    intact = not (select_faults(plan.findings) or changed_backup(plan.findings) or plan.in_use)
    # A broker finishes an interrupted truncation, which deletes the records that the copy shows.
    opened = all(item.live or not item.log.record_count for item in plan.partitions.values())
    return on_disk and intact and opened and not at.archived


def _replacement(
    directory: Directory, comparison: Comparison, found: Sequence[Leftover], at: CommandContext
) -> Offer:
    copy, records = comparison.copy, sum(item.records or 0 for item in found)
    topics = listed(sorted({item.topic for item in found}))
    command, then = None, "To put the copy into service, run this before a broker starts here:"
    if risk := _risk_of_replacing(directory.plan, comparison, at):
        then = f"But {risk}. Read this plan, and add --execute if you accept it:"
    try:
        archive = at.new_path("archive", places.Need(moved=places.size_of(directory.evidence)))
        command = route.replace_command(at.log_dir, copy.name, archive, at.config, execute=not risk)
    except places.NoPlace as error:
        then = f"{error} {_AGAIN}"
    if any(item.code == "backup_checksum_mismatch" for item in copy.plan.findings):
        stale = f"delete {layout.CHECKSUM_LIST} there if a broker has run on it"
        command, then = None, f"But it differs from its checksum list, so {stale}. {_AGAIN}"
    if directory.plan.in_use:
        command, then = None, f"The broker can add records at any time, so stop it. {_AGAIN}"
    return Offer(
        "newer_copy",
        f"{copy.label} has all records of this directory, and more: {counted(records, 'record')} "
        f"of {topics}. {then}",
        command,
        copy=copy.name,
        records=records,
    )


def _risk_of_replacing(plan: Plan, comparison: Comparison, at: CommandContext) -> str | None:
    """Why a broker may serve less, deleted records, or more clients."""
    copy = comparison.copy
    ours, theirs = plan.manifest.by_name, copy.plan.manifest.by_name
    newer = [it for it in ours if it in theirs and comparison.relation(it) == "newer"]
    if newer and not comparison.has_gone_on:
        return f"it is unknown whether somebody has since deleted and created {listed(newer)} again"
    if changed := [it for it in ours if it in theirs and ours[it].policy != theirs[it].policy]:
        return f"it has other settings for {listed(changed)}"
    expiring = {
        key[0]
        for key, item in copy.plan.partitions.items()
        if item.log.record_count
        and expiry(copy, key, theirs.get(key[0]), at.settings, start=None, size=0).kept
        > item.log.log_start
    }
    return f"retention may delete records of {listed(sorted(expiring))}" if expiring else None


def _is_of_another_history(comparison: Comparison, plan: Plan) -> bool:
    """A recovery writes every log again, so an earlier copy differs in all topics at once."""
    logs = comparison.copy.plan.partitions.items()
    shared = {key[0] for key, item in logs if item.log.record_count and key in plan.partitions}
    relations = set(map(comparison.relation, shared))
    return "other" in relations and relations.isdisjoint({"same", "diverged"})


def _whole_salvage(copy: Copy, found: Sequence[Leftover], at: CommandContext, number: int) -> Offer:
    text = (
        f"{copy.label} is from another history, as before a recovery, so it is unknown whether the "
        "directory has all its records."
    )
    if absent := sorted(item.topic for item in found if item.kind == "absent"):
        text += f" The directory lacks {listed(absent)}."
    command, then = None, "To compare its records, save them:"
    try:
        need = places.Need(route.saved_size(places.size_of(copy.evidence)))
        saved = at.new_path(f"from-copy-{number}", need)
        command = f"inspect-db salvage {quote(copy.name)} -o {quote(saved)}"
    except places.NoPlace as error:
        then = f"{error} {_AGAIN}"
    records = sum(item.records or 0 for item in found)
    return Offer("other_history", f"{text} {then}", command, copy.name, records=records)


def _of(item: Leftover, at: CommandContext, number: int) -> Offer:
    command = None
    if item.group is not None:
        then = "Register it when the broker runs:"
        words = f"{addresses(at.settings)[0]} -- {quote(item.group)} {quote(item.topic)}"
        command = f"cursus group register{words}"
    else:
        # A topic can have an offer for its settings and another for its records.
        name = item.topic[:100] + "-settings" * (item.kind == "settings")
        need = places.Need(route.saved_size(places.size_of(item.copy.evidence, item.topic)))
        try:
            saved, then = quote(at.new_path(f"{name}-from-copy-{number}", need)), _THEN[item.kind]
            command = (
                f"inspect-db salvage {quote(item.copy.name)} --topic={quote(item.topic)} -o {saved}"
            )
        except places.NoPlace as error:
            then = f"{error} {_AGAIN}"
        if has_changed(item.copy.plan.findings, item.topic):
            doubt = "In this topic, the copy differs from its checksum list"
            then = f"{doubt}, so records may be wrong. {then}"
    return Offer(
        item.kind, f"{item}. {then}", command, item.copy.name, item.topic, item.group, item.records
    )
