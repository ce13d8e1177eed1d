"""What the way out does not take from the named copies, and the commands that get it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus.formats import positions
from cursus.formats.shell import quote
from cursus.formats.terminal import counted
from cursus.replay.limited import listed
from cursus.replay.losses import weighty
from inspect_db.bootstrap.steps import addresses
from inspect_db.incident import places
from inspect_db.incident.result import Offer
from inspect_db.incident.way_out import CommandContext
from inspect_db.recovery.route import saved_size
from inspect_db.salvage import Copy, Directory
from inspect_db.salvage.leftovers import Leftover

_SEND: Final = "`cursus produce --jsonl -f FILE`"
_AGAIN: Final = "Then run `inspect-db verdict` again for the command."
_THEN: Final = {
    "absent": "If you need it, save it, and run `cursus restore` on the result:",
    "truncated": "If that was a mistake, save them, and run `cursus restore` on the result. If the "
    f"topic has new records, send them with {_SEND} instead:",
    "other_history": "The directory may have some or all of them under other offsets, as after a "
    f"recovery. So save them, and compare before you send any with {_SEND}:",
    "more_records": f"Save them, and send those that you need with {_SEND}:",
    "settings": "This command saves them in salvage.json:",
}


def offers(directory: Directory, at: CommandContext, *, restored: bool) -> Iterator[Offer]:
    """``restored`` means that the way out is a recovery, which takes what the salvage has."""
    found = directory.leftovers(filled=restored)
    for number, comparison in enumerate(directory.named, 1):
        copy = comparison.copy
        own = [item for item in found if item.copy is copy]
        whole = not (restored or comparison.is_past) and _can_serve(copy, at)
        if own and whole and comparison.has_all_of_the_directory():
            yield _replacement(copy, own, at, places.size_of(directory.evidence))
        else:
            yield from (_of(item, at, number) for item in own)
    if restored and not at.archived and (dated := directory.dated_positions):
        try:
            saved = at.beside(directory.evidence).salvage
        except places.NoPlace:
            return  # the way out says what is needed, and the next verdict makes this offer
        file = os.path.join(saved, positions.dated_name(dated.date))
        yield Offer(
            "positions",
            f"{dated.origin} ({dated.date}) has offsets of "
            f"{listed([group.group for group in dated.groups])}. After the way out, the "
            "application's owner can restore them, so that the groups repeat only what they have "
            "read since then.",
            f"cursus offset reset{addresses(at.settings)[0]} --from {quote(file)} --execute",
            copy=dated.origin,
        )


def _can_serve(copy: Copy, at: CommandContext) -> bool:
    """Would ``cursus replace`` take the copy, and is it whole?"""
    source = copy.source
    on_disk = source is not None and source.kind == "directory" and source.archive is None
    intact = not weighty(copy.plan.findings) and not copy.plan.in_use
    return on_disk and intact and not at.archived


def _replacement(copy: Copy, found: Sequence[Leftover], at: CommandContext, size: int) -> Offer:
    records = sum(item.records or 0 for item in found)
    topics = listed(sorted({item.topic for item in found}))
    command, then = None, "To put the copy into service, stop the broker and run:"
    try:
        command = (
            f"cursus replace --log-dir {quote(at.log_dir)} --with {quote(copy.name)} "
            f"--archive {quote(at.new_path('archive', places.Need(moved=size)))} --execute"
        )
    except places.NoPlace as error:
        then = f"{error} {_AGAIN}"
    return Offer(
        "newer_copy",
        f"{copy.label} has all records of this directory, and more: {counted(records, 'record')} "
        f"of {topics}. {then}",
        command,
        copy=copy.name,
        records=records,
    )


def _of(item: Leftover, at: CommandContext, number: int) -> Offer:
    command = None
    if item.group is not None:
        then = "Register it when the broker runs:"
        words = f"{addresses(at.settings)[0]} -- {quote(item.group)} {quote(item.topic)}"
        command = f"cursus group register{words}"
    else:
        # A topic can have an offer for its settings and another for its records.
        name = item.topic[:100] + "-settings" * (item.kind == "settings")
        need = places.Need(saved_size(places.size_of(item.copy.evidence, item.topic)))
        try:
            saved, then = quote(at.new_path(f"{name}-from-copy-{number}", need)), _THEN[item.kind]
            command = (
                f"inspect-db salvage {quote(item.copy.name)} --topic={quote(item.topic)} -o {saved}"
            )
        except places.NoPlace as error:
            then = f"{error} {_AGAIN}"
    return Offer(
        item.kind, f"{item}. {then}", command, item.copy.name, item.topic, item.group, item.records
    )
