"""What a replacement would do, give up and expose to retention, and its result, for people."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final

from cursus import layout
from cursus.backup import retention_forecast, trees
from cursus.backup.replace import Replacement
from cursus.console.shell import quote
from cursus.console.terminal import counted
from cursus.evidence import recovery_report
from cursus.formats.metadata.access_risks import Risk, policies, risks, warnings
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.host import access, mounts
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import listed
from cursus.replay.losses import signs_of_loss
from cursus.replay.plan import Plan
from cursus.replay.record_counts import find_foreign_folders, readable_records
from cursus.settings.table import DEFAULTS

#: The number of topics that get a line of their own.
_SHOWN: Final = 5
#: The bits of a mode that let other accounts write.
_SHARED: Final = 0o022
_RESCUE: Final = "Copy the archive to a persistent disk now."


def access_warnings(found: Replacement) -> Iterator[str]:
    """The first lines of the plan. They repeat those of a recovery, which has read more sources."""
    source = found.paths.source
    report = recovery_report.about_access(source) if source else None
    reported, borrowed = report or ((), ())
    if source and not recovery_report.names_every_risk(source):
        told = {item.topic for item in reported}
        if names := [name for name in _unproven(found.old, found.new) if name not in told]:
            opened = f"OPEN TO EVERYONE: {listed(names)}, as {source} says."
            yield f"{opened} Nothing shows the earlier settings."
    named = {(item.topic, item.kind): item for item in (*reported, *_risks(found.old, found.new))}
    yield from (f"{text}." for text in warnings(named.values()))
    yield from (f"CHECK WHO HAS ACCESS: {text}." for text in borrowed)


def _unproven(old: Plan | None, new: Plan | None) -> list[str]:
    """The open topics whose settings a recovery may have guessed, as only its report would say."""
    if old is None or new is None:
        return []
    after = policies(new.manifest.by_name.values())
    checkpoints = (item.producers.checkpoint for item in new.partitions.values())
    restored = {name for it in checkpoints if it for name in it.producers} == {RESTORE_PRODUCER}
    doubted = set(after) if restored else {topic for topic, _ in old.partitions}
    found = risks(after, {}, doubted.difference(old.manifest.by_name))
    return [item.topic for item in found if item.open]


def _risks(old: Plan | None, new: Plan | None) -> tuple[Risk, ...]:
    before, after = (policies(it.manifest.by_name.values()) if it else {} for it in (old, new))
    return risks(after, {"the current directory": before})


def steps(found: Replacement, *, executing: bool = False) -> Iterator[str]:
    """What is left to do. While ``executing``, it omits what the command line says itself."""
    paths, archive = found.paths, found.archive
    if short_lived := mounts.archive_warning(paths.archive, paths.log_dir):
        fresh = found.stage == "beginning" and not (archive and archive.whole)
        yield f"WARNING: {short_lived}. {'Choose a persistent disk.' if fresh else _RESCUE}"
    if found.stage != "beginning":
        yield "An earlier run was interrupted. This one will finish it."
    if archive is not None and archive.whole:
        rest = "" if found.archive_only else f" The command will delete them in {paths.log_dir}."
        yield f"{paths.archive} already has identical copies of all old files.{rest}"
    elif archive is not None and not executing:
        files = counted(len(trees.files_of(archive.unit)), "file")
        verb = "copy" if found.archive_only else "move"
        yield f"The command will {verb} {files} from {paths.log_dir} to {paths.archive}."
    if found.archive_only:
        return
    if paths.source is None:
        yield f"The command will leave {paths.log_dir} empty."
    elif not executing:
        yield f"The command will copy {paths.source} into {paths.log_dir}."
    if found.litter:
        yield f"The command will not touch what is not Cursus data: {listed(found.litter)}."
    if found.left_out:
        yield f"The command will not copy what no broker reads: {listed(found.left_out)}."


def consequences(found: Replacement, now_ns: int, *, executing: bool = False) -> Iterator[str]:
    """What the broker will no longer serve. ``now_ns`` is in nanoseconds since 1970."""
    if found.old is not None and not found.archive_only:
        yield from _given_up(found.old, found.new)
    if (new := found.new) is not None:
        if new.verdict == "starts_with_damage" or signs_of_loss(new.findings):
            verdict = f"inspect-db verdict {quote(new.log_dir)}"
            yield f"Data is missing in {new.log_dir}. See `{verdict}`."
        yield from _expiring(new, found, now_ns, executing=executing)


def result(found: Replacement, *, repeated: bool) -> Iterator[str]:
    """The state at the end, and what is left for the user. ``repeated`` means that nothing ran."""
    paths = found.paths
    if short_lived := mounts.archive_warning(paths.archive, paths.log_dir):
        yield f"WARNING: {short_lived}. {_RESCUE}"
    corrections = [*directory_correction(found), *_other_account(found)]
    if repeated:
        state = f"is identical to {paths.source}" if paths.source else "is empty"
        yield f"Nothing is left to do: {paths.log_dir} already {state}."
    elif found.archive_only:
        yield f"Done. The archive is complete, and {paths.log_dir} is unchanged."
    elif corrections or found.placed.closed:
        yield "Done. The old files are in the archive."
    else:
        yield "Done. Start the broker."
    yield from corrections


def directory_correction(found: Replacement) -> Iterator[str]:
    """The directory keeps its owner, which is root on a new volume."""
    account = found.placed.owner
    if found.archive_only or account is None:
        return
    if warning := access.directory_warning(found.paths.log_dir, account):
        yield f"WARNING: {warning[0]} Before you start the broker, run as root:"
        yield f"  {warning[1]}"


def _other_account(found: Replacement) -> Iterator[str]:
    """On a volume that a group shares, the owner of the old files need not be the broker."""
    log_dir = found.paths.log_dir
    if found.archive_only or found.owner is None or found.placed.closed:
        return
    try:
        lock = os.lstat(os.path.join(log_dir, layout.LOG_DIR_LOCK))
        new = os.lstat(os.path.join(log_dir, layout.MANIFEST))
    except OSError:
        return
    guessed = found.placed.owner is not None and lock.st_mode & _SHARED
    if not new.st_mode & _SHARED and (guessed or new.st_uid != found.owner.uid):
        yield (
            f"Only the account {access.Account.of(new).name} can use the new files. "
            "If the broker has that account, start it. Otherwise, first run as root:"
        )
        yield f"  chown -R -h BROKER_ACCOUNT {quote(log_dir)}"


def _records(plan: Plan | None) -> Counter[str]:
    if plan is None:
        return Counter()
    keys: dict[str, list[PartitionKey]] = {topic: [] for topic in plan.manifest.by_name}
    for key in plan.partitions:
        keys.setdefault(key[0], []).append(key)
    keys.pop(layout.INTERNAL_TOPIC, None)
    return Counter({topic: readable_records(plan, its) for topic, its in keys.items()})


def _count_by_contents(old: Plan, new: Plan | None) -> tuple[Counter[str], dict[str, int]]:
    """The records of each topic, also in a renamed folder, and those of each copied folder."""
    counts, copies = _records(old), {}
    known = {layout.INTERNAL_TOPIC, *old.manifest.by_name, *(new.manifest.by_name if new else ())}
    present = {topic for topic, _ in old.partitions}
    for folder, topic in sorted(find_foreign_folders(old).items()):
        if folder in known or topic not in known:
            continue
        count = counts.pop(folder, 0)
        if topic == layout.INTERNAL_TOPIC:
            continue
        if topic in present:
            copies[f"{folder}, a copy of {topic}"] = count
        else:
            counts[topic] = count
            present.add(topic)
    return counts, copies


def _given_up(old: Plan, new: Plan | None) -> Iterator[str]:
    (before, copies), after = _count_by_contents(old, new), _records(new)
    topics = f" Topics: {len(before):,} now, {len(after):,} afterwards." * (
        len(before) != len(after)
    )
    yield f"Readable records: {before.total():,} now, {after.total():,} afterwards.{topics}"
    shrinking = [name for name in before if name not in after or after[name] < before[name]]
    shrinking.sort(key=lambda name: (after[name] - before[name], name))
    yield from _table(
        [
            f"{name}: {before[name]:,} now, "
            + (f"{after[name]:,} afterwards" if name in after else "the topic is gone afterwards")
            for name in shrinking
        ]
        + [f"{name}: {it:,} now, the folder is gone afterwards" for name, it in copies.items()],
        [*(before[name] - after[name] for name in shrinking), *copies.values()],
    )
    yield from _settings(old, new)
    groups = new.consumers.groups if new else {}
    if gone := sorted(old.consumers.groups.keys() - groups.keys()):
        yield f"Groups that are gone afterwards: {listed(gone)}."
    if moved := sorted(
        name
        for name, group in old.consumers.groups.items()
        if name in groups and groups[name].offsets != group.offsets
    ):
        yield f"Group offsets lost or changed: {listed(moved)}."
    if new is not None and before:
        yield f"Only the archive keeps what {new.log_dir} lacks."


def _settings(old: Plan, new: Plan | None) -> Iterator[str]:
    after = new.manifest.by_name if new else {}
    pairs = {
        n: (it.policy, after[n].policy) for n, it in old.manifest.by_name.items() if n in after
    }
    rights = attrgetter("auth_policy", "read_acl", "write_acl")
    widened = {item.topic for item in _risks(old, new) if item.kind == "wider_access"}
    changed = {name for name, (one, other) in pairs.items() if rights(one) != rights(other)}
    if names := sorted(changed - widened):
        yield f"Topics whose ACCESS CHANGES: {listed(names)}."
    if names := [n for n, (one, other) in pairs.items() if one != other and n not in changed]:
        yield f"Topics that get another policy: {listed(names)}."


def _expiring(new: Plan, found: Replacement, now_ns: int, *, executing: bool) -> Iterator[str]:
    config = found.config or DEFAULTS
    expiring = retention_forecast.expiring(new, found.incoming, config, now_ns)
    seconds = -(-retention_forecast.first_pass_ms(config) // 1000)
    span = counted(seconds, "second") if seconds % 60 else counted(seconds // 60, "minute")
    assumed = "this configuration" if found.config else "default settings (see --config)"
    if not expiring:
        if not (executing and found.config):  # then it is neither a loss nor an assumption
            yield f"Retention deletes nothing within {span} of the start, with {assumed}."
        return
    records = counted(expiring.total(), "record")
    yield f"RETENTION DELETES {records} within {span} of the start, with {assumed}:"
    rows = expiring.most_common()
    yield from _table([f"{name}: {count:,}" for name, count in rows], [it for _, it in rows])
    yield "To keep them, raise the broker's retention, or the topic's if it has its own."


def _table(lines: Sequence[str], records: Sequence[int]) -> Iterator[str]:
    yield from (f"  {line}" for line in lines[:_SHOWN])
    if rest := records[_SHOWN:]:
        yield f"  and {counted(sum(rest), 'record')} of {counted(len(rest), 'other topic')}"
