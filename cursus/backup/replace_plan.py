"""Format the lines that ``cursus replace`` prints: its plan beforehand, and its result.

The command archives the files of a log directory, and installs those of a *source*. The source is a
backup, or a directory that ``inspect-db recover`` has rebuilt from damaged storage, with a report
beside it. The user first sees what would be lost or exposed, for example::

    Readable records: 1,200 now, 900 afterwards.
      orders: 1,000 now, 700 afterwards
    Groups that will no longer exist: billing.

The type ``Plan`` is unrelated to the printed plan. It has what the broker's startup check finds in
a directory: topic definitions (``manifest.by_name``), partitions by (topic, number), and consumer
groups. ``old`` describes the log directory, and ``new`` the source.
"""

import json
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from cursus import layout
from cursus.backup import retention_forecast, trees
from cursus.backup.replace import Replacement
from cursus.backup.reused_offsets import Share, find_replaced_records, find_shortened_topics
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.evidence import recovery_report
from cursus.evidence.fs.files import open_file
from cursus.evidence.live_copy import NEW_COPY_ADVICE, find_side
from cursus.formats.metadata.access_risks import (
    Risk,
    find_risks,
    format_risk_warnings,
    policies_by_topic,
)
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.host import access, mounts
from cursus.host.user_files import DOCUMENT_BYTES
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import format_names
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.plan import Plan
from cursus.replay.record_counts import count_readable_records, find_foreign_folders
from cursus.replay.unwritten_blocks import describe_marked_tails
from cursus.settings.table import DEFAULTS

#: The number of topics that get a line of their own.
_MAX_TOPIC_LINES: Final = 5
#: The bits of a mode that let other accounts write.
_WRITABLE_BY_OTHERS: Final = 0o022
_SAVE_ARCHIVE: Final = "Copy the archive to a persistent disk now."
#: The last line after a rebuild. Applications that retry would write within seconds of the start.
STOP_APPLICATIONS: Final = (
    "Stop the applications that this concerns before you start the broker. "
    "Keep them stopped until their owners have followed the advice above."
)


class _ReportStep(msgspec.Struct, frozen=True):
    """A step in a recovery report."""

    restores_offsets: bool = msgspec.field(default=False, name="owner")


class _Recovery(msgspec.Struct, frozen=True):
    """Fields of the report that ``inspect-db recover`` writes beside a recovered directory.

    ``source_state`` begins with the path of the directory that was recovered. The defaults stand
    for a source without a usable report, such as a backup.
    """

    complete: bool = False
    keeps_offsets: bool = False
    source_state: tuple[str, str] | None = None
    steps: tuple[_ReportStep, ...] = ()
    committed_groups: tuple[str, ...] = ()
    uncommitted_groups: tuple[str, ...] = ()
    advice: tuple[str, ...] = ()

    @property
    def needs_offsets(self) -> bool:
        """Whether the user must restore consumer offsets after the replacement."""
        return any(step.restores_offsets for step in self.steps)

    def is_of(self, log_dir: str) -> bool:
        """Check whether this is a recovery of ``log_dir``."""
        return self.source_state is not None and self.source_state[0] == log_dir


def _read_recovery(source: str | None) -> _Recovery:
    if source is None:
        return _Recovery()
    try:
        with open_file(recovery_report.report_path(source)) as file:
            report = json.loads(file.pread(min(file.size, DOCUMENT_BYTES), 0))
        return msgspec.convert(report, _Recovery)
    except OSError, ValueError, RecursionError, msgspec.MsgspecError:
        return _Recovery()


def describe_access_risks(replacement: Replacement) -> Iterator[str]:
    """Yield warnings about topics that more clients could access afterwards.

    They include those from the report of ``inspect-db recover``, which has read more backups.
    """
    source = replacement.paths.source
    # The report has the risks, and warnings about settings that the recovery took from a backup.
    report = recovery_report.read_access_risks(source) if source else None
    reported_risks, settings_from_backup_warnings = report or ((), ())
    if source and not recovery_report.lists_all_access_risks(source):
        reported_topics = {item.topic for item in reported_risks}
        open_topics = _find_unverified_open_topics(replacement.old, replacement.new)
        if names := [name for name in open_topics if name not in reported_topics]:
            headline = f"OPEN TO EVERYONE: {format_names(names)}, as {source} says."
            yield f"{headline} Nothing shows the earlier settings."
    risk_by_topic = {
        (item.topic, item.kind): item
        for item in (*reported_risks, *_find_access_risks(replacement.old, replacement.new))
    }
    yield from (f"{text}." for text in format_risk_warnings(risk_by_topic.values()))
    yield from (f"CHECK WHO HAS ACCESS: {text}." for text in settings_from_backup_warnings)


def _find_unverified_open_topics(old: Plan | None, new: Plan | None) -> list[str]:
    """Return the topics that anyone can read and write, but that may have been protected before.

    Suppose that ``orders`` had an ACL, and the manifest was destroyed. A recovery closes such a
    topic, but one by a release before 0.34.0 has left it open. Its report normally lists such
    topics. Without that list, an open topic is suspect if the old manifest lacks it, and either the
    old directory has its logs, or a translation has written the whole source.
    """
    if old is None or new is None:
        return []
    after = policies_by_topic(new.manifest.by_name.values())
    checkpoints = (item.producers.checkpoint for item in new.partitions.values())
    # If the restore command is the only producer, a translation has written the whole source.
    producers = {name for checkpoint in checkpoints if checkpoint for name in checkpoint.producers}
    restored = producers == {RESTORE_PRODUCER}
    unverified = set(after) if restored else {topic for topic, _ in old.partitions}
    # There are no earlier policies to compare with, only topics whose settings are unknown.
    candidates = find_risks(after, {}, unverified.difference(old.manifest.by_name))
    return [item.topic for item in candidates if item.open]


def _find_access_risks(old: Plan | None, new: Plan | None) -> tuple[Risk, ...]:
    """Compare the access policies of the source with those of the current log directory."""
    before = policies_by_topic(old.manifest.by_name.values()) if old else {}
    after = policies_by_topic(new.manifest.by_name.values()) if new else {}
    return find_risks(after, {"the current directory": before})


def describe_steps(replacement: Replacement, *, executing: bool = False) -> Iterator[str]:
    """Yield the remaining steps. While ``executing``, omit those that the arguments state."""
    paths, archive = replacement.paths, replacement.archive
    # Without the line about the archive, this would read like a deletion.
    empties_log_dir = paths.source is None and not replacement.archive_only
    if volatile_disk := mounts.archive_warning(paths.archive, paths.log_dir):
        can_choose = replacement.stage == "beginning" and not (archive and archive.is_complete)
        advice = "Choose a persistent disk." if can_choose else _SAVE_ARCHIVE
        yield f"WARNING: {volatile_disk}. {advice}"
    if replacement.stage != "beginning":
        yield "An earlier run was interrupted. This one will finish it."
    if archive is not None and archive.is_complete:
        rest = (
            "" if replacement.archive_only else f" The command will delete them in {paths.log_dir}."
        )
        yield f"{paths.archive} already has identical copies of all old files.{rest}"
    elif archive is not None and (empties_log_dir or not executing):
        files = format_quantity(len(trees.files_of(archive.entries)), "file")
        verb = "copy" if replacement.archive_only else "move"
        yield f"The command will {verb} {files} from {paths.log_dir} to {paths.archive}."
    if marked := replacement.list_lost_marks():
        yield (
            f"WARNING: {describe_marked_tails(marked)}. The archive keeps those zeros without the "
            "mark, so a broker or a recovery could take them for data. `cursus backup` makes a "
            "copy without them."
        )
    if replacement.archive_only:
        return
    if empties_log_dir:
        yield f"The command will leave {paths.log_dir} empty."
    elif not executing:
        yield f"The command will copy {paths.source} into {paths.log_dir}."
    if marked_tails := replacement.source.marked_tails:
        yield (
            f"In {paths.source}, {describe_marked_tails(marked_tails)}. The command "
            "will leave out what a broker would remove there at startup."
        )
    if replacement.ignored_files:
        names = format_names(replacement.ignored_files)
        yield f"The command will leave these unrelated files in place: {names}."
    if replacement.source.left_out:
        names = format_names(replacement.source.left_out)
        yield f"The command will skip these files, which no broker reads: {names}."


def describe_consequences(
    replacement: Replacement, now_ns: int, *, executing: bool = False
) -> Iterator[str]:
    """Yield what the broker will no longer serve. ``now_ns`` is a Unix time in nanoseconds."""
    if replacement.old is not None and not replacement.archive_only:
        recovery = _read_recovery(replacement.paths.source)
        yield from _describe_differences(replacement.old, replacement.new, recovery)
    if (new := replacement.new) is not None:
        if new.verdict == "starts_with_damage" or find_signs_of_loss(new.findings):
            verdict = f"inspect-db verdict {quote(new.log_dir)}"
            yield f"Data is missing in {new.log_dir}. See `{verdict}`."
        yield from _describe_retention(new, replacement, now_ns, executing=executing)


def describe_result(replacement: Replacement, *, repeated: bool) -> Iterator[str]:
    """Yield the final state and the user's next steps. ``repeated`` means that nothing ran."""
    paths = replacement.paths
    if volatile_disk := mounts.archive_warning(paths.archive, paths.log_dir):
        yield f"WARNING: {volatile_disk}. {_SAVE_ARCHIVE}"
    corrections = [*describe_directory_fix(replacement), *_describe_owner_fix(replacement)]
    recovery = _read_recovery(paths.source)
    # With committed offsets, the applications may still have to prepare before they continue.
    has_offsets = bool(recovery.committed_groups) and not recovery.keeps_offsets
    has_further_steps = recovery.needs_offsets or has_offsets
    # The steps of a translation keep the applications stopped, and repeat its advice.
    advice = recovery.advice if recovery.keeps_offsets and not replacement.archive_only else ()
    if has_further_steps:
        installed = "already installed" if repeated else "installed"
        yield f"The recovered directory is {installed} in {paths.log_dir}."
    elif repeated:
        state = f"is identical to {paths.source}" if paths.source else "is empty"
        yield f"Nothing is left to do: {paths.log_dir} already {state}."
    elif replacement.archive_only:
        yield f"Done. The archive is complete, and {paths.log_dir} is unchanged."
    elif corrections or advice or replacement.new_attributes.inaccessible:
        yield "Done. The old files are in the archive."
    else:
        yield "Done. Start the broker."
    yield from corrections
    if paths.source is not None and find_side(paths.source):
        yield NEW_COPY_ADVICE
    if advice:
        yield from (*advice, STOP_APPLICATIONS)
    elif recovery.needs_offsets:
        yield "Start the broker, and restore the consumer offsets before you start any consumer."
    elif has_offsets:
        yield "Start the broker. It has the consumer offsets that the recovery has committed."
    if has_further_steps and paths.source is not None:
        report = recovery_report.text_report_path(paths.source)
        yield f"The remaining recovery steps are in {report}."


def describe_directory_fix(replacement: Replacement) -> Iterator[str]:
    """Yield a ``chown`` or ``chmod`` command if the broker cannot write in the log directory.

    The directory keeps its owner, which is root on a new volume.
    """
    account = replacement.new_attributes.owner
    if replacement.archive_only or account is None:
        return
    if warning := access.directory_warning(replacement.paths.log_dir, account):
        message, command = warning
        yield f"WARNING: {message} Before you start the broker, run as root:"
        yield f"  {command}"


def _describe_owner_fix(replacement: Replacement) -> Iterator[str]:
    """Yield a ``chown`` command if the broker may be unable to write the new files.

    ``replacement.owner`` is the account that owned the old files. There are two doubtful cases: the
    new files belong to another account, or a group shares the volume, so that the old owner need
    not be the broker. The manifest serves as a sample of the new files.
    """
    log_dir = replacement.paths.log_dir
    if (
        replacement.archive_only
        or replacement.owner is None
        or replacement.new_attributes.inaccessible
    ):
        return
    try:
        lock = os.lstat(os.path.join(log_dir, layout.LOG_DIR_LOCK))
        manifest = os.lstat(os.path.join(log_dir, layout.MANIFEST))
    except OSError:
        return
    # If other accounts can write the lock file, the owner that root has set may not be the broker.
    owner_is_guessed = (
        replacement.new_attributes.owner is not None and lock.st_mode & _WRITABLE_BY_OTHERS
    )
    owner_differs = manifest.st_uid != replacement.owner.uid
    only_owner_can_write = not manifest.st_mode & _WRITABLE_BY_OTHERS
    if only_owner_can_write and (owner_is_guessed or owner_differs):
        yield (
            f"Only the account {access.Account.from_stat(manifest).name} can use the new files. "
            "If the broker has that account, start it. Otherwise, first run as root:"
        )
        yield f"  chown -R -h BROKER_ACCOUNT {quote(log_dir)}"


def _count_records(plan: Plan | None) -> Counter[str]:
    """Count the readable records of each topic, except ``__consumer_offsets``."""
    if plan is None:
        return Counter()
    keys: dict[str, list[PartitionKey]] = {topic: [] for topic in plan.manifest.by_name}
    for topic, partition in plan.partitions:
        keys.setdefault(topic, []).append((topic, partition))
    keys.pop(layout.INTERNAL_TOPIC, None)
    return Counter(
        {topic: count_readable_records(plan, topic_keys) for topic, topic_keys in keys.items()}
    )


def _count_old_records(old: Plan, new: Plan | None) -> tuple[Counter[str], dict[str, int]]:
    """Count the records of each topic, and those of each stray copy of a topic directory.

    Each record names its topic. Suppose that the directory ``orders.bak`` has records of
    ``orders``. If ``orders`` has logs too, ``orders.bak`` is a stray copy, and goes into the second
    result. Otherwise, the directory was renamed, and its records count for ``orders``.
    """
    counts = _count_records(old)
    stray_copies = {}
    known_topics = {
        layout.INTERNAL_TOPIC,
        *old.manifest.by_name,
        *(new.manifest.by_name if new else ()),
    }
    topics_with_logs = {topic for topic, _ in old.partitions}
    # These are the folders whose records name another topic than the folder does.
    for folder, topic in sorted(find_foreign_folders(old).items()):
        if folder in known_topics or topic not in known_topics:
            continue
        count = counts.pop(folder, 0)
        if topic == layout.INTERNAL_TOPIC:
            continue
        if topic in topics_with_logs:
            stray_copies[f"{folder}, a copy of {topic}"] = count
        else:
            counts[topic] = count
            topics_with_logs.add(topic)
    return counts, stray_copies


def _describe_record_counts(
    before: Counter[str],
    after: Counter[str],
    stray_copies: dict[str, int],
    replaced: dict[str, Share],
    shortened: set[str],
) -> Iterator[str]:
    """Yield the totals, and the topics that lose records, with the largest loss first."""
    totals = f"Readable records: {before.total():,} now, {after.total():,} afterwards."
    if len(before) != len(after):
        totals += f" Topics: {len(before):,} now, {len(after):,} afterwards."
    yield totals
    rows = []
    for name, count in sorted(before.items()):
        outcome, lost = f"{after[name]:,} afterwards", max(count - after[name], 0)
        if name not in after:
            outcome = "the topic will no longer exist"
        elif replaced.get(name) == "all" and after[name]:
            outcome, lost = f"{outcome}, but other records replace all {count:,}", count
        elif replaced.get(name) == "some":
            outcome = f"{outcome}, but other records replace the newest"
        elif not lost and name in shortened:
            outcome = f"{outcome}, but without the newest"
        elif not lost:
            continue
        rows.append((f"{name}: {count:,} now, {outcome}", lost))
    rows.sort(key=lambda row: -row[1])
    for name, count in stray_copies.items():
        rows.append((f"{name}: {count:,} now, this directory moves to the archive", count))
    yield from _format_table(rows)


def _describe_differences(old: Plan, new: Plan | None, recovery: _Recovery) -> Iterator[str]:
    """Yield the records, topics, policies and groups that differ after the replacement."""
    before, stray_copies = _count_old_records(old, new)
    # In a rebuild of this directory, no offset names another record than before.
    is_rebuild = recovery.keeps_offsets and recovery.is_of(old.log_dir)
    replaced = find_replaced_records(old, new) if new and not is_rebuild else {}
    shortened = find_shortened_topics(old, new) if new and not is_rebuild else set()
    if is_rebuild:
        yield "Every offset stays: it names the same record as before, or nothing."
    after = _count_records(new)
    yield from _describe_record_counts(before, after, stray_copies, replaced, shortened)
    yield from _describe_policy_changes(old, new)
    groups = new.consumers.groups if new else {}
    # An older release knows some groups only from their commits.
    unregistered = {group for group, _, _ in old.consumers.unversioned_offsets}
    if gone := sorted({*old.consumers.groups, *unregistered} - groups.keys()):
        yield f"Groups that will no longer exist: {format_names(gone)}."
    changed = sorted(
        name
        for name, group in old.consumers.groups.items()
        if name in groups
        if groups[name].offsets != group.offsets or replaced.keys() & group.offsets.keys()
        if name not in recovery.committed_groups or name in recovery.uncommitted_groups
    )
    lost_nothing = recovery.complete and recovery.is_of(old.log_dir)
    if changed and recovery.needs_offsets:
        yield (
            f"You will restore the consumer offsets of these groups later: {format_names(changed)}."
        )
    elif changed and is_rebuild:  # the startup check stops at damage, so it saw older commits
        yield f"Groups that get the offsets which the report explains: {format_names(changed)}."
    elif changed and not lost_nothing:
        yield f"Groups whose consumer offsets will change or be removed: {format_names(changed)}."
    if new is not None and before and not lost_nothing:
        yield f"Any data that is not in {new.log_dir} will remain only in the archive."


def _describe_policy_changes(old: Plan, new: Plan | None) -> Iterator[str]:
    after = new.manifest.by_name if new else {}
    rights = attrgetter("auth_policy", "read_acl", "write_acl")
    access_changes = set()
    other_changes = []
    for name, topic in old.manifest.by_name.items():
        if name not in after:
            continue
        if rights(topic.policy) != rights(after[name].policy):
            access_changes.add(name)
        elif topic.policy != after[name].policy:
            other_changes.append(name)
    # These topics already have a warning of their own.
    widened = {risk.topic for risk in _find_access_risks(old, new) if risk.kind == "wider_access"}
    if names := sorted(access_changes - widened):
        yield f"Topics whose ACCESS CHANGES: {format_names(names)}."
    if other_changes:
        yield f"Topics whose policy will change: {format_names(other_changes)}."


def _describe_retention(
    new: Plan, replacement: Replacement, now_ns: int, *, executing: bool
) -> Iterator[str]:
    """Yield the records that retention would delete soon after the broker starts."""
    config = replacement.config or DEFAULTS
    expiring = retention_forecast.count_expiring(new, replacement.source.times, config, now_ns)
    # Round up to whole seconds.
    seconds = -(-retention_forecast.first_pass_ms(config) // 1000)
    span = (
        format_quantity(seconds, "second")
        if seconds % 60
        else format_quantity(seconds // 60, "minute")
    )
    assumed = "this configuration" if replacement.config else "default settings (see --config)"
    if not expiring:
        # A real run mentions this only if it rests on assumed settings.
        if not (executing and replacement.config):
            yield f"Retention deletes nothing within {span} of the start, with {assumed}."
        return
    records = format_quantity(expiring.total(), "record")
    yield f"RETENTION DELETES {records} within {span} of the start, with {assumed}:"
    yield from _format_table(
        [(f"{name}: {count:,}", count) for name, count in expiring.most_common()]
    )
    yield retention_forecast.HOW_TO_KEEP


def _format_table(rows: Sequence[tuple[str, int]]) -> Iterator[str]:
    """Yield the first few of the (line, lost records), and summarise the others."""
    yield from (f"  {line}" for line, _ in rows[:_MAX_TOPIC_LINES])
    if rest := [lost_records for _, lost_records in rows[_MAX_TOPIC_LINES:]]:
        yield (
            f"  and {format_quantity(sum(rest), 'record')} of "
            f"{format_quantity(len(rest), 'other topic')}"
        )
