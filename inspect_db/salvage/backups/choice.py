"""Choose which copies to read, so that the cost does not grow with the length of a series.

Each copy that the user has named is read. Of a series, the live copy and the last good backup are.
Its other backups follow, from the newest, only while the directory lacks something that they may
add. The verdict, a salvage and a recovery all choose here, so they use the same copies.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import NamedTuple

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.console.shell import quote
from cursus.console.suggestions import suggest_name
from cursus.console.terminal import format_quantity
from cursus.evidence import live_copy
from cursus.evidence.copies import Copy, find_undone, list_copies
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.plan import check_repair, find_originals
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import find_backup_change, select_damage
from cursus.replay.plan import Plan
from inspect_db.check.renames import with_rotated_logs
from inspect_db.failure import Failure
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.copies import Backup, find_copied_topics, open_backup
from inspect_db.sources.file_types import is_archive


class Choice(NamedTuple):
    """The copies that are always read, those that are read if needed, and those that never are."""

    first: list[Copy]
    reserve: list[Copy]
    undone: list[Copy]

    @property
    def is_of_series(self) -> bool:
        """Has a series any copy?"""
        return any(it.series for copies in self for it in copies)


def choose_copies(path: str, log_dir: str) -> Choice:
    """Sort the copies of a path by their names, each kind from the newest. Raises ``Failure``."""
    try:
        listed = list_copies(path, is_archive)
        copies = [it for it in listed if not it.is_set_aside]
        if not any(it.member for it in copies):  # an earlier series is better than none
            copies += (it for it in listed if it.member and not it.member.is_foreign)
        _require_access(os.path.join(path, live_copy.NAME_IN_SERIES))
        for copy in copies:
            if copy.series:
                _require_access(copy.path)
    except ValueError:  # opening the copy reports an impossible path
        return Choice([Copy(path)], [], [])
    except OSError as error:
        raise Failure(
            f"{error.filename or path}: {error.strerror}, so the backups cannot be used. Make them "
            "readable. To go on without them, pass --no-backups, and no --fill-from for them"
        ) from None
    # To name a single backup is to ask for it, even after a restore of another one.
    undone = find_undone([it for it in copies if it.series or it.is_live], log_dir)
    valid = [it for it in copies if it not in undone]
    last_good = {it.series: it for it in reversed(valid) if it.is_good}
    first = [it for it in valid if not it.series or it.is_live or it in last_good.values()]
    return Choice(first, [it for it in valid if it not in first], undone)


def _require_access(folder: str) -> None:
    with suppress(FileNotFoundError, NotADirectoryError):
        os.stat(os.path.join(folder, layout.MANIFEST))


def describe_choices(paths: Sequence[str], log_dir: str) -> Iterator[str]:
    """Yield a sentence without its full stop for what is used of each path, and for what is not."""
    undone: dict[str, Copy] = {}
    for path in paths:
        choice = choose_copies(path, log_dir)
        yield from _describe_choice(os.path.abspath(path), choice)
        # The configured series can have a copy that the user has named too.
        undone |= {_identify(it.path): it for it in choice.undone}
    if undone:
        newest = max(undone.values(), key=lambda it: it.time)
        count = format_quantity(len(undone), "copy", "copies")
        yield (
            f"leaving out {count} that a recorded restore or recovery has undone. "
            f"`inspect-db salvage {quote(newest.path)} -o DIR` saves the newest"
        )


def _describe_choice(path: str, choice: Choice) -> Iterator[str]:
    if len(choice.first) == 1 and choice.first[0].path == path:
        return  # the user has named exactly this copy
    names = [
        "the live copy" if it.is_live else os.path.relpath(it.path, path) for it in choice.first
    ]
    if choice.reserve:
        count = format_quantity(len(choice.reserve), "other backup" if names else "backup")
        names.append(f"{count} as far as needed")
    if names:
        yield f"using the copies in {path}: {', '.join(names)}"
    else:
        yield f"{path} has no usable backup, so nothing is compared with it"
    live = os.path.join(path, live_copy.NAME_IN_SERIES)
    if os.path.lexists(live) and not any(it.is_live for it in (*choice.first, *choice.undone)):
        yield f"the live copy {live} is not used: it is missing, or has no finished update"


@contextmanager
def open_backups(
    paths: Sequence[str], evidence: Evidence, plan: Plan, same_topics: Sequence[str] = ()
) -> Iterator[tuple[Backup, ...]]:
    """Open rotated files, the copies that ``paths`` stand for, and copied topic directories.

    Raises :class:`Failure`.
    """
    choices = [choose_copies(path, plan.log_dir) for path in paths]
    opened: dict[Copy, Comparison] = {}
    seen: set[str] = set()
    with ExitStack() as stack:
        rotated = [Backup(*item) for item in stack.enter_context(with_rotated_logs(evidence, plan))]

        def add(copy: Copy) -> None:
            path = copy.locate() if copy.series else copy.path
            # The configured series can have a copy that the user has named too.
            if path is not None and (name := _identify(path)) not in seen:
                seen.add(name)
                backup = replace(
                    stack.enter_context(open_backup(path)),
                    confirmed_topics=frozenset(same_topics),
                    is_of_series=bool(copy.series or copy.member or copy.is_live),
                )
                opened[copy] = Comparison(evidence, plan, backup)

        for copy in (it for choice in choices for it in choice.first):
            add(copy)
        for choice in choices:
            for copy in choice.reserve:
                if not _may_add_something(copy, opened, evidence, plan):
                    break  # an earlier one then adds nothing either
                add(copy)
        backups = [it.backup for it in opened.values()]
        _require_topics(same_topics, backups)
        yield (*rotated, *backups, *find_copied_topics(evidence, plan))


def _require_topics(topics: Sequence[str], backups: Sequence[Backup]) -> None:
    """Raise :class:`Failure` for a mistyped topic, whose records would otherwise stay behind."""
    known = {topic for backup in backups for topic, _ in backup.plan.partitions}
    for topic in topics:
        if topic not in known:
            raise Failure(
                f'--same-topic names "{topic}", but no backup has that topic'
                + suggest_name(topic, known)
            )


def _identify(path: str) -> str:
    """Return the same text for all names of a copy, also while a live copy changes its sides."""
    if not os.path.isdir(path):
        return path
    return live_copy.name_current_backup(os.path.realpath(path))


def _may_add_something(
    copy: Copy, opened: Mapping[Copy, Comparison], evidence: Evidence, plan: Plan
) -> bool:
    """May this backup have something that the directory and the ``opened`` copies lack?"""
    intact = {
        known: it
        for known, it in opened.items()
        if (known.member or known.is_live)
        and it.backup.plan.verdict != "undetermined"
        and not find_backup_change(it.backup.plan.findings)
    }
    if not intact:
        return True
    if any(it.is_good and it.series == copy.series and it.time > copy.time for it in intact):
        return False  # a nightly run has shown that this one lacks nothing of the earlier ones
    # Until a nightly run has compared them, any copy can have what a rebuild has given up.
    is_reviewed = any(known.is_good and not it.was_rebuilt_since for known, it in intact.items())
    if not is_reviewed and any(it.log.lost_offsets for it in plan.partitions.values()):
        return True
    ahead = {known for known, it in intact.items() if not it.is_backup_an_ancestor}
    # A later copy without damage has everything, unless it is a copy of the loss itself.
    later = (intact[it].backup for it in ahead or intact if it.time >= copy.time)
    if not all(select_damage(it.plan.findings) for it in later):
        return False
    return bool(ahead) or not _cure_damage([it.backup for it in intact.values()], evidence, plan)


def _cure_damage(backups: Sequence[Backup], evidence: Evidence, plan: Plan) -> bool:
    """Do these backups have all records that the directory is known to have lost?"""
    if all(_has_offsets(backups, plan, it) for it in select_damage(plan.findings)):
        return True
    try:
        originals = find_originals(evidence, ScannedLogs.of(plan), (it.evidence for it in backups))
        if originals.without_copy or not originals.logs:
            return False
        repair = check_repair(evidence, originals, None, plan.as_of)
    except OSError:  # the salvage reads the same files, and reports that
        return False
    return not (repair.damage or repair.gaps or repair.list_unproven_ends())


def _has_offsets(backups: Sequence[Backup], plan: Plan, damage: Finding) -> bool:
    """Does the damage name its offsets, and has one of the backups all of them in an intact log?"""
    key = next((key for key, it in plan.partitions.items() if damage in it.log.findings), None)
    lost = damage.lost
    if key is None or lost is None or lost.first_offset is None or lost.last_offset is None:
        return False
    logs = (it.plan.partitions[key].log for it in backups if key in it.plan.partitions)
    return any(
        log.log_start <= lost.first_offset and lost.last_offset < log.log_end
        for log in logs
        if not select_damage(log.findings)
    )
