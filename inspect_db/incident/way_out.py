"""Write the recovery steps: the text and the shell command of each one.

``planner`` decides which procedure a directory needs, and calls these functions for its steps.
There are two main procedures: keep the directory (perhaps after small repairs), or recover its
records into a new directory and install that. Commands are for a POSIX shell with GNU tools. The
step for ``cursus repair`` is in ``repair``.

An *orphan* is a topic directory that the manifest does not declare.
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.console.shell import quote_operands, quote_option
from cursus.console.terminal import format_quantity
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.fs.files import names_in
from cursus.evidence.live_copy import find_side
from cursus.formats.metadata import access_risks
from cursus.formats.recovery import incomplete_transactions, positions, salvage_report
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.formats.topic_pattern import topic_matches
from cursus.host.user_files import read_limited
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.aggregate_starts import START_DAMAGED
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import is_exempt_from_retention, never_loses_log_start
from cursus.replay.plan import Plan
from cursus.replay.survey.rescued import RESCUED
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.cutover import START, START_APPLICATIONS, STOP
from inspect_db.bootstrap.steps import find_unused_paths, format_address_options, quote
from inspect_db.check.backup_directory import is_backup
from inspect_db.check.renames import UNPACK_COMMANDS, Rename, locate_on_disk
from inspect_db.check.steps import Note, PlannedStep, add_cost_of_committing, add_notes, find_step
from inspect_db.check.transaction_text import ask_to_complete
from inspect_db.incident import output_folder
from inspect_db.incident.output_folder import SpaceNeeded
from inspect_db.salvage.backups.passed_records import read_passed_records, warn_of_passed_records
from inspect_db.salvage.orphans import Orphan


@dataclass(frozen=True, slots=True)
class CommandContext:
    """The paths and settings that appear in the printed commands.

    ``settings`` are from the configuration file ``config``. ``fill_from`` lists the user's backups,
    and ``same_topics`` the topics that the user has confirmed to be the same in them.
    """

    log_dir: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    fill_from: Sequence[str] = ()
    #: The directory was unpacked from an archive, so no command can change it.
    is_from_archive: bool = False
    config: str | None = None
    same_topics: Sequence[str] = ()
    #: Nobody follows the steps, so the figures need not be those after a repair.
    is_only_a_check: bool = False
    #: The user has turned off the configured backups, so each command must do that too.
    no_backups: bool = False
    #: The operator runs a later upstream broker, whose files most of our commands cannot change.
    is_for_upstream: bool = False

    @property
    def is_backup(self) -> bool:
        """Is the directory a backup that is not packed into an archive?"""
        return not self.is_from_archive and is_backup(self.log_dir, self.settings)

    @property
    def is_copy(self) -> bool:
        """Is the directory an archive or a backup, which no broker uses and no step replaces?"""
        return self.is_from_archive or self.is_backup

    @property
    def is_read_only(self) -> bool:
        """Do the commands that edit logs refuse the directory, as they do a copy of a backup?"""
        return self.is_copy or is_unused_backup(self.log_dir)

    @property
    def may_repair(self) -> bool:
        """May the steps use ``cursus repair``?"""
        return not (self.is_only_a_check or self.is_read_only)

    @property
    def broker_option(self) -> str:
        """The option with the broker's address and a leading space, or ``""`` if it is unknown."""
        option, _ = format_address_options(self.settings)
        return option

    @property
    def backup_paths(self) -> list[str]:
        """The absolute paths of the user's backups."""
        return [os.path.abspath(path) for path in self.fill_from]

    def quote_path(self, relative: str) -> str:
        """Return a path in the log directory, quoted for the shell."""
        return quote(os.path.join(self.log_dir, relative))

    def choose_directory(self, need: SpaceNeeded, *, prefer_parent: bool = False) -> str:
        """Choose the directory for new files. Raises :class:`output_folder.NoOutputDirectory`."""
        side = find_side(os.path.realpath(self.log_dir))
        backups = [*self.fill_from, *([str(side.parent)] if side else [])]
        return output_folder.choose_directory(
            self.log_dir, need, self.settings, backups, prefer_parent=prefer_parent
        )

    def choose_new_path(self, ending: str, need: SpaceNeeded) -> str:
        """Return an unused path that ends with ``ending``, in the directory for new files."""
        return find_unused_paths(
            os.path.realpath(self.log_dir), self.choose_directory(need), [ending]
        )[0]

    def choose_recovery_paths(self, evidence: Evidence) -> cutover.RecoveryPaths:
        """Choose unused paths for a recovery. Raises :class:`output_folder.NoOutputDirectory`."""
        return cutover.RecoveryPaths.find_unused(
            self.choose_new_path("recovered", output_folder.estimate_recovery(evidence))
        )

    def format_input_options(self) -> str:
        """Return the user's options for a command that reads the log directory and the backups."""
        return cutover.format_input_options(
            self.backup_paths, self.config, same_topics=self.same_topics, no_backups=self.no_backups
        )

    def format_recover_command(self, new_dir: str, *, commits_offsets: bool = False) -> str:
        """Return the command that recovers the log directory with the user's options."""
        return cutover.recover_command(
            self.log_dir,
            new_dir,
            fill_from=self.backup_paths,
            config=self.config,
            same_topics=self.same_topics,
            no_backups=self.no_backups,
        )

    def format_committing_command(self, new_dir: str, plan: Plan) -> str | None:
        """Return that command with ``--commit-offsets``, unless ``plan`` has no offsets."""
        if not has_consumer_offsets(plan):
            return None
        return self.format_recover_command(new_dir, commits_offsets=True)


RERUN_VERDICT: Final = PlannedStep(
    "rerun", "Run `inspect-db verdict` again, with the same options."
)
#: A file with offsets from earlier commits, for groups whose exact offsets are lost.
_DATED_POSITIONS_FILE: Final = re.compile(r"positions-([0-9-]+|undated)\.json")
_FROM_START: Final = "If you skip this step, consumers read their topics from the beginning."
#: For an in-progress marker that cannot be read. Nothing else has the path of the new directory.
_RESTORE_OFFSETS_IF_RECOVERED: Final = PlannedStep(
    "offsets", cutover.RESTORE_OFFSETS, if_skipped=_FROM_START
).with_notes(
    "after",
    "This is necessary only if `inspect-db recover` built the new directory, and has left offsets "
    "uncommitted. In that case, the command is in NEW_DIR-report.txt.",
)
SUGGEST_BACKUP: Final = PlannedStep(
    "search", "Look for a backup, which may have the original records."
).with_notes(
    "after",
    "If you have one, run `inspect-db verdict` again with `--fill-from BACKUP` before you "
    "continue.",
)
RECOVERY_DRAWBACKS: Final = (
    "A recovery renumbers the records, and does not bring the lost ones back."
)
#: Exit code 3 of ``inspect-db salvage`` or ``cursus repair`` means that it has done what it could.
ACCEPT_INCOMPLETE: Final = "|| [ $? -eq 3 ]"


def has_consumer_offsets(plan: Plan) -> bool:
    """Has any group an offset above 0? Then an optional recovery should commit it."""
    groups = plan.consumers.groups.values()
    return any(any(offsets.values()) for group in groups for offsets in group.offsets.values())


def plan_recovering(
    build: Callable[[bool], PlannedStep], *, has_offsets: bool
) -> list[PlannedStep]:
    """Return a step with ``inspect-db recover``, and its variant if there are offsets to commit.

    ``build`` is told whether the offsets are committed.
    """
    if not has_offsets:
        return [build(False)]
    return [replace(build(commits), commits_offsets=commits) for commits in (False, True)]


KEEP_ARCHIVED_DIRECTORY: Final = PlannedStep(
    "decide", "Keep the directory; it does not need to be rebuilt."
).with_notes(
    "after",
    "To get the commands, run `inspect-db verdict` on the broker's own log directory, or on "
    "the unpacked archive.",
)
#: A backup must stay as it is, and `cursus replace` may refuse to install it.
WORK_ON_COPY: Final = PlannedStep(
    "rerun", "Run `inspect-db verdict` on that copy, with the same options."
).with_notes(
    "before",
    "Copy or unpack these files into a new directory, because the next steps may change them.",
    f"If the copy has a file {layout.CHECKSUM_LIST}, delete that.",
)


def build_steps_for_copy(
    context: CommandContext, evidence: Evidence, offsets: cutover.RestorableOffsets
) -> list[PlannedStep]:
    """Return the only step that recovers an archive or a backup into a new directory."""

    def begin_step(commits_offsets: bool) -> PlannedStep:
        if context.is_backup:
            new_dir = context.choose_recovery_paths(evidence).new_dir
            command = context.format_recover_command(new_dir, commits_offsets=commits_offsets)
            return PlannedStep("build", "Build a recovered directory from this backup.", command)
        options = (" --commit-offsets" if commits_offsets else "") + context.format_input_options()
        command = f"inspect-db recover ARCHIVE -o NEW_DIR{options}"
        action = f"Build a recovered directory from this archive with `{command}`."
        return PlannedStep("build", action)

    def build_step(commits_offsets: bool) -> PlannedStep:
        step = begin_step(commits_offsets)
        step = replace(step, action=add_cost_of_committing(step.action, commits_offsets))
        prints = "That command prints the steps that install the directory"
        if commits_offsets and not offsets.subtract_commits().spared_records:
            return step.with_notes("after", f"{prints}.")
        return replace(
            step, if_skipped="Without the offsets, consumers read their topics from the beginning."
        ).with_notes("after", f"{prints} and restore the consumer offsets.")

    return plan_recovering(build_step, has_offsets=bool(offsets.spared_by_commits))


def build_manual_fix_step(context: CommandContext, item: Finding) -> PlannedStep:
    """Return the step for a finding that needs a manual fix."""
    where = item.path or "the log directory"
    if item.code == RESCUED:
        return _build_set_aside_step(context, item)
    if "not_regular" in item.code or item.code.endswith("not_directory"):
        return PlannedStep("repair", f"Move {where} out of the log directory.").with_notes(
            "after",
            f"The reason: {item.message}.",
            "If you have the correct file from the same point in time, put it in its place.",
        )
    step = PlannedStep("repair", f"Solve the problem with {where}.")
    if item.code == START_DAMAGED:
        return step.with_notes(
            "after",
            item.action,
            "Only if that directory is gone too, give up all snapshots from the damage on with "
            f"`truncate -s {item.position} {context.quote_path(item.path)}`. An aggregate without "
            "later events then begins again at version 1. Your copy keeps their bytes.",
        )
    return step.with_notes("after", item.action)


def _build_set_aside_step(context: CommandContext, item: Finding) -> PlannedStep:
    """Return the step for a rescued file that cannot go back."""
    step = PlannedStep("repair", f"Move {item.path} out of the log directory, and keep it.")
    step = step.with_notes(
        "after",
        "It no longer fits the other files, so its data does not come back.",
        "Under its original name, `inspect-db dump` can read it.",
    )
    if context.is_from_archive:
        return step
    try:
        folder = context.choose_new_path(
            "rescued", SpaceNeeded(moved=int(str(item.detail["size"])))
        )
    except output_folder.NoOutputDirectory:
        return step
    target = os.path.join(folder, str(item.detail["original"]))
    move = f"mv -bT {context.quote_path(item.path)} {quote(target)}"
    return replace(step, command=f"mkdir -p {quote(os.path.dirname(target))} && {move}")


def warn_of_blocked_events(count: int) -> str:
    """Say why an optional recovery gets no command: a kept log serves events that it would drop."""
    return (
        f"A recovery would leave out {format_quantity(count, 'intact event')} after the lost ones, "
        'unless you follow "Keep the events after a lost one" in docs/salvage.md.'
    )


def build_gap_steps(
    context: CommandContext,
    evidence: Evidence,
    plan: Plan,
    topics: Sequence[str],
    blocked_events: int,
) -> list[PlannedStep]:
    """Return the step that offers a recovery instead of keeping the gaps in ``topics``."""
    definitions = filter(None, map(plan.manifest.by_name.get, topics))
    duration = "Until retention passes it and you accept the loss, new backups fail"
    if permanent := [item.name for item in definitions if is_exempt_from_retention(item)]:
        duration = (
            f"Retention never removes it from {format_names(permanent)}, nor from any event or "
            "compacted topic, so new backups will always fail"
        )
    step = PlannedStep("decide", f"Decide whether to keep the gap in {format_names(topics)}.")
    nightly = "need `--new-series` once"
    if layout.INTERNAL_TOPIC in topics:  # a series accepts only the gaps of application topics
        nightly = "stay suspect, even with `--new-series`"
    step = step.with_notes("after", f"{duration} their validation, and nightly ones {nightly}.")
    return add_optional_recovery(step, "remove the gap", context, evidence, plan, blocked_events)


def add_optional_recovery(
    step: PlannedStep,
    goal: str,
    context: CommandContext,
    evidence: Evidence,
    plan: Plan,
    blocked_events: int,
) -> list[PlannedStep]:
    """Add to a decision the command that recovers the directory, to reach ``goal``."""
    if blocked_events:
        return [step.with_notes("after", warn_of_blocked_events(blocked_events))]
    try:
        new_dir = context.choose_recovery_paths(evidence).new_dir
    except output_folder.NoOutputDirectory:  # an optional step says what is needed
        return [step.with_notes("after", f"To {goal}, recover the directory.")]
    step = step.with_notes(
        "lead_in",
        f"To {goal}, stop the broker, run this command, and follow its steps instead of these:",
    )

    def add_command(commits_offsets: bool) -> PlannedStep:
        command = context.format_recover_command(new_dir, commits_offsets=commits_offsets)
        drawbacks = add_cost_of_committing(RECOVERY_DRAWBACKS, commits_offsets)
        return replace(step, command=command, is_manual=True).with_notes("after", drawbacks)

    return plan_recovering(add_command, has_offsets=has_consumer_offsets(plan))


def build_accept_loss_step(
    context: CommandContext, topics: Sequence[str], *, is_running: bool
) -> PlannedStep:
    """Return the step that ends the alarm about records that logs have lost at their start."""
    how = "an optional step" if context.fill_from else "`inspect-db salvage BACKUP -o DIR`"
    saving = f"If a backup has the records, first save them with {how}, because backups expire"
    when = "stop the broker, run this command, and start it" if is_running else "run this command"
    return PlannedStep(
        "decide",
        f"Decide whether to accept the loss at the start of {format_names(topics)}.",
        f"cursus repair --log-dir {quote(context.log_dir)} --accept-loss --execute",
        notes=(
            Note("after", "Until you do, the verdict and new backups fail."),
            Note("after", f"{saving}."),
            Note("lead_in", f"To accept it, which keeps all offsets, {when}:"),
        ),
        is_manual=True,
    )


def warn_of_older_broker(steps: Sequence[PlannedStep], plan: Plan) -> Sequence[PlannedStep]:
    """Add the other explanation for a log that begins later than its start record says."""
    definitions = plan.manifest.by_name
    is_late = any(
        log.start_record is not None
        and log.start_record.start < log.log_start
        and not never_loses_log_start(definitions.get(log.topic), internal=log.internal)
        for log in (it.log for it in plan.partitions.values())
    )
    index = find_step(steps, "build", "repair", "decide", "rerun")
    if not is_late or index == len(steps) or plan.release.is_judged_by_writer:
        return steps
    return add_notes(
        steps,
        steps[index].kind,
        "after",
        "If upstream Cursus or a release before 0.34.0 has run here since, its retention looks "
        'like this loss, so follow "Downgrade" in docs/upgrading.md instead.',
    )


def build_remove_logs_step(context: CommandContext, paths: Sequence[str]) -> PlannedStep:
    """Return the step that removes the empty logs of partitions that were never declared."""
    return PlannedStep(
        "repair",
        "Remove the empty logs of the partitions that the broker had not finished adding.",
        f"find {' '.join(map(context.quote_path, paths))} -maxdepth 0 -type f -empty -delete",
    )


def build_rename_step(context: CommandContext, renames: Sequence[Rename]) -> PlannedStep:
    """Return the step that reverts renames. The files in a renamed directory come before it."""
    current_paths = {item.original: item.current_path for item in renames}
    inner, outer = [], []
    for item in renames:
        if os.path.dirname(item.original) in current_paths:
            inner.append(replace(item, original=locate_on_disk(item.original, current_paths)))
        else:
            outer.append(item)
    command = " && ".join(_format_moves(context, inner) + _format_moves(context, outer))
    if any(item.is_rescued for item in renames):
        return PlannedStep("rename", "Put back what the broker has saved.", command).with_notes(
            "before", "Make sure that no program deletes files in the log directory any more."
        )
    return PlannedStep("rename", "Undo the rename.", command)


def _format_moves(context: CommandContext, renames: Sequence[Rename]) -> list[str]:
    """Return the commands that revert renames. Files with swapped names are moved aside first."""
    swapped_names = {item.current_path for item in renames} & {item.original for item in renames}
    temp_suffix = ".renaming" if swapped_names else ""
    preparations, moves = [], []
    for item in renames:
        path = item.current_path
        if item.compression:
            preparations.append(f"{UNPACK_COMMANDS[item.compression]} {context.quote_path(path)}")
            path = os.path.splitext(path)[0]
        staged_path = context.quote_path(path + temp_suffix)
        if temp_suffix:
            preparations.append(f"mv -T {context.quote_path(path)} {staged_path}")
        if path + temp_suffix != item.original:
            moves.append(f"mv -T {staged_path} {context.quote_path(item.original)}")
    return preparations + moves


def build_save_transactions_step(
    context: CommandContext, output: str, topic: str | None, copies: int, *, are_named: bool
) -> PlannedStep:
    """Return the step that salvages one topic or all to ``output``, before a broker starts.

    The journal has ``copies`` of lost records. ``are_named`` means that the salvage names
    incomplete transactions, and so writes a file with their records.
    """
    writes_file = f"writes {os.path.join(output, incomplete_transactions.FILE_NAME)}"
    if copies:
        action = (
            f"Save the transaction journal's copies of {format_quantity(copies, 'lost record')}."
        )
        note = (
            "A running broker soon removes them. Their place in the log is unknown, so the command "
            f"puts them into its directory doubtful/,{f' and {writes_file}' if are_named else ''}"
        )
    else:
        action = "Save the records of the incomplete transactions."
        note = f"The command {writes_file}"
    only_topic = f" {quote_option('--topic', topic)}" if topic else ""
    # With other backups or settings, the salvage would name other transactions than the verdict.
    options = context.format_input_options()
    return PlannedStep(
        "save",
        action,
        f"inspect-db salvage {quote(context.log_dir)}{only_topic} -o {quote(output)}{options} "
        + ACCEPT_INCOMPLETE,
    ).with_notes("after", f"{note} for the application's team.")


def build_orphan_steps(
    context: CommandContext, topic: str, records: int, size: int
) -> Iterator[PlannedStep]:
    """Yield the steps that save the records of an orphan and move its ``size`` bytes away."""
    output, _, move_command = _plan_archiving(context, topic, records, size)
    remedy = "run `cursus restore` on the saved directory after you start the broker"
    if context.is_for_upstream:
        remedy = "use `inspect-db recover` instead of these steps"
    if records:
        yield PlannedStep(
            "save",
            f'Save the {format_quantity(records, "record")} of "{topic}".',
            f"inspect-db salvage {quote(context.log_dir)} {quote_option('--topic', topic)} "
            f"-o {output} " + ACCEPT_INCOMPLETE,
        ).with_notes(
            "after", f"If nobody has deleted this topic, {remedy}. That brings the topic back."
        )
    yield PlannedStep("repair", f'Move "{topic}" out of the log directory.', move_command)


def build_delete_groups_steps(
    context: CommandContext, topic: str, groups: Iterable[GroupState]
) -> Iterator[PlannedStep]:
    """Yield the step that deletes the groups of an archived orphan, so that its name can be reused.

    The command has no ``--yes``, so it deletes nothing if it reaches a broker that has the topic.
    """
    readers = [group for group in groups if topic_matches(group.topic, topic)]
    names = sorted(group.name for group in readers if topic in {group.topic, *group.offsets})
    if not names or context.is_for_upstream:  # it is unknown whether that broker needs this
        return
    command = f"cursus topic delete{context.broker_option} {quote_operands(topic)}"
    reason = (
        "The broker cannot create or restore the topic while "
        f"it has the groups {format_names(names)}."
    )
    if patterns := sorted(group.name for group in readers if group.topic != topic):
        yield PlannedStep(
            "decide", f'Decide whether you need the topic "{topic}" again.'
        ).with_notes(
            "after",
            reason,
            f"If you need it, run `{command}` to delete them.",
            f"That can also delete the offsets of {format_names(patterns)} in other topics.",
            "To keep the topic and all offsets, use `inspect-db recover` instead of these steps.",
        )
    else:
        step = PlannedStep("repair", f'Delete the groups of "{topic}".', command).with_notes(
            "after",
            reason,
            "If you restore the topic, `cursus restore` registers them again, and prints the "
            "command that restores their offsets.",
        )
        yield step.with_notes("connection", cutover.advise_on_connection(context.settings))


def build_topic_copy_steps(
    context: CommandContext, orphan: Orphan, size: int
) -> Iterator[PlannedStep]:
    """Yield the steps that move a stray copy of a topic away, and then save its records.

    The order is the reverse of :func:`build_orphan_steps`, because ``salvage`` trusts the topic
    name in the records only outside a log directory.
    """
    output, moved, move_command = _plan_archiving(
        context, orphan.folder, orphan.unshared_records, size
    )
    advice = "It is only a copy, so you may then delete it."
    if orphan.deletion_advice != "only a copy":
        advice = "Do not delete it."
    move = PlannedStep("repair", f'Move "{orphan.folder}" out of the log directory.', move_command)
    yield move.with_notes("after", advice)
    if orphan.unshared_records:
        command = f"inspect-db salvage {moved} -o {output} {ACCEPT_INCOMPLETE}"
        yield PlannedStep("save", "Save its records.", command).with_notes(
            "after",
            f'The topic "{orphan.topic}" is missing {orphan.unshared_records:,} of them, '
            "but they may have been removed on purpose. After you start the broker, send only "
            "those that you need, with `cursus produce --jsonl -f FILE`.",
        )


def _plan_archiving(
    context: CommandContext, topic: str, records: int, size: int
) -> tuple[str, str, str]:
    """Return the quoted paths of the saved records and the moved topic, and the move command."""
    real_log_dir = os.path.realpath(context.log_dir)
    need = SpaceNeeded(cutover.estimate_salvage_bytes(size) if records else 0, size)
    folder = context.choose_directory(
        need, prefer_parent=output_folder.can_rename(real_log_dir, os.path.dirname(real_log_dir))
    )
    copy_option = "" if output_folder.can_rename(context.log_dir, folder) else " --copy"
    output, target = find_unused_paths(real_log_dir, folder, (f"{topic[:100]}-saved", "orphans"))
    # Discard stdout, where the command's JSON can list a problem for each record. Errors still
    # appear, on stderr.
    move_command = (
        f"cursus-storage orphan archive --log-dir {quote(context.log_dir)} "
        f"--archive-dir {quote(target)} --topic={quote(topic)}{copy_option} >/dev/null"
    )
    if context.is_for_upstream:  # `cursus-storage` does not read its formats
        move_command = f"mkdir -p {quote(target)} && mv {context.quote_path(topic)} {quote(target)}"
    return quote(output), quote(os.path.join(target, topic)), move_command


def build_new_group_step(groups: Sequence[str]) -> PlannedStep:
    """Return the step for groups whose offset is beyond the log end. No command can lower it."""
    return PlannedStep(
        "repair", f"Give the consumers of {format_names(groups)} a new group."
    ).with_notes(
        "after",
        "Otherwise they skip new records, "
        "because their committed offsets are beyond the end of a log. You can also use "
        "`inspect-db recover` instead of these steps, but then groups without verified offsets "
        "read from the beginning.",
    )


def build_offset_reset_step(
    context: CommandContext,
    moves: Mapping[str, Mapping[PartitionKey, int]],
    unregistered: Mapping[str, str],
    short_topics: Sequence[str],
    spared_records: int,
) -> PlannedStep:
    """Return the step that commits the offsets in ``moves``.

    The groups in ``unregistered`` are first registered with their topics. ``short_topics`` have a
    log that ends before the verified offset of a group. ``spared_records`` is the most records that
    groups would reprocess without this step.
    """
    broker = context.broker_option
    commands = []
    for group, offsets in moves.items():
        if topic := unregistered.get(group):
            commands.append(f"cursus group register{broker} {quote_operands(group, topic)}")
        commands += [
            f"cursus offset reset{broker} --topic={quote(topic)} --partition {partition} "
            f"--to {offset} --execute {quote_operands(group)}"
            for (topic, partition), offset in sorted(offsets.items())
        ]
    warnings = [
        f"The command moves {format_names(moves)} "
        "forward to the offsets that the files or a backup confirm."
    ]
    if short_topics:
        remedy = "leave out the topic's resets, and accept that consumers reprocess records"
        warnings.append(f"{positions.format_new_records_warning(short_topics, remedy)}.")
    return cutover.plan_offsets_step(
        commands, context.settings, cutover.describe_skipping(spared_records), warnings
    )


def build_obstacle_steps(danger: str) -> Iterator[PlannedStep]:
    """Yield the steps for a directory that ``cursus replace`` would reject."""
    yield PlannedStep("repair", "Make the directory safe to replace.").with_notes(
        "after", f"It cannot be replaced yet: {danger}."
    )
    yield RERUN_VERDICT


def build_no_space_steps(error: output_folder.NoOutputDirectory) -> tuple[PlannedStep, ...]:
    """Return the steps for the case that no directory can take the new files."""
    return PlannedStep("repair", str(error)), RERUN_VERDICT


def build_recovery_steps(
    context: CommandContext,
    paths: cutover.RecoveryPaths,
    topics_without_settings: Sequence[str],
    backup_warnings: Iterable[str],
    lost_compaction: Sequence[access_risks.Risk],
    offsets: cutover.RestorableOffsets,
    *,
    deletion_warnings: Iterable[str],
    older_release: bool,
) -> Iterator[PlannedStep]:
    """Yield the steps that build a recovered directory and install it.

    ``backup_warnings`` are about settings that come from backups, and ``deletion_warnings`` about
    their records.
    """
    notes = [f"Before you do, ask the topic's owner: {warning}." for warning in deletion_warnings]
    notes += (f"{warning}." for warning in access_risks.format_risk_warnings(lost_compaction))
    if topics_without_settings:
        notes.append(
            f"The settings of {format_names(topics_without_settings)} are unknown. "
            "The default settings give everyone access. If the broker has a retention, it deletes "
            "their old records, even if a topic was compacted."
        )
    if topics_without_settings or lost_compaction:
        notes.append(
            f"To protect a topic, correct {paths.settings_file} after this step, run the command "
            "that `recover` prints, and continue with its steps."
        )
    notes += (f"Check the result: {warning}." for warning in backup_warnings)

    def build_step(commits_offsets: bool) -> PlannedStep:
        command = context.format_recover_command(paths.new_dir, commits_offsets=commits_offsets)
        action = add_cost_of_committing("Build a recovered directory.", commits_offsets)
        return PlannedStep("build", action, command)

    build = plan_recovering(build_step, has_offsets=bool(offsets.spared_by_commits))
    yield from cutover.list_steps(
        context.log_dir,
        paths,
        context.settings,
        offsets,
        build=add_notes(build, "build", "after", *notes),
        older_release=older_release,
        later_release=context.is_for_upstream,
        config=context.config,
    )


def build_start_empty_steps(context: CommandContext, size: int) -> Iterator[PlannedStep]:
    """Yield the steps that empty a directory of ``size`` bytes that has no topic to save."""
    target = quote(context.choose_new_path("archive", SpaceNeeded(moved=size)))
    options = "--delete-later-release --execute" if context.is_for_upstream else "--execute"
    yield STOP
    yield PlannedStep(
        "install",
        "Archive the directory, and empty it.",
        f"cursus replace --log-dir {quote(context.log_dir)} --archive {target} {options}",
    ).with_notes("after", "It contains no application topics.")
    yield from (START, START_APPLICATIONS)


def build_finish_replace_steps(context: CommandContext, guard: Finding) -> Iterator[PlannedStep]:
    """Yield the steps that finish an interrupted ``cursus replace``, and those that follow it.

    That command moves the old files to ``archive``, and installs those of ``source``. It keeps its
    arguments in an in-progress marker, which the finding ``guard`` reports. If the marker cannot be
    read, the steps can only ask the operator to repeat the command.
    """
    command = guard.detail.get("command")
    source = guard.detail.get("source")
    if context.is_from_archive or command is None:
        yield PlannedStep(
            "install", "Rerun the interrupted `cursus replace` with the same arguments."
        )
        if not context.is_from_archive and guard.detail.get("role") == "log_dir":
            yield from (START, _RESTORE_OFFSETS_IF_RECOVERED, START_APPLICATIONS)
        return
    archive = str(guard.detail["archive"])
    record = ReplaceRecord(
        "log_dir", context.log_dir, archive, None if source is None else str(source)
    )
    finish = PlannedStep(
        "install", "Finish the replacement.", record.format_command(context.log_dir, context.config)
    )
    paths = cutover.RecoveryPaths(str(source))
    # A report beside ``source`` shows that ``inspect-db recover`` built it. The steps then keep the
    # numbers of that report, and include restoring the consumer offsets.
    if source is None or _probe_file(paths.report) == "absent":
        yield from (STOP, finish, START, START_APPLICATIONS)
    else:
        steps = (
            STOP,
            PlannedStep(
                "build", "Continue with step 3, because the recovered directory is already built."
            ),
            finish,
            *cutover.list_steps_after_replace(_list_offset_steps(context, paths)),
        )
        note = f"First read this step in {paths.text_report}, which may have further warnings."
        yield from add_notes(steps, "applications", "before", note, *_advise_on_transactions(paths))


def _advise_on_transactions(paths: cutover.RecoveryPaths) -> Iterator[str]:
    """Name the file of incomplete transactions, if a finished recovery has written one."""
    if _probe_file(os.path.join(paths.salvage, incomplete_transactions.FILE_NAME)) == "present":
        yield ask_to_complete(paths.salvage)


def _list_offset_steps(
    context: CommandContext, paths: cutover.RecoveryPaths
) -> Iterator[PlannedStep]:
    """Yield a step for each file of consumer offsets that a finished recovery has written.

    A recovery writes the exact offsets to ``paths.positions``. For groups whose last commits are
    lost, it writes older offsets to files with a date in their names. If there is a file that
    combines both kinds, only that one is needed.
    """
    dated_files = []
    short_topics: Sequence[str] = ()
    warning = ""
    exact = _read_positions(paths.positions)
    committed = any(item.committed for item in exact or ())
    moves_no_group = exact is not None and not any(item.is_pending for item in exact)
    with suppress(OSError, ValueError):
        data = read_limited(os.path.join(paths.salvage, salvage_report.FILE_NAME))
        report = salvage_report.decode(data)
        short_topics = report.topics_committed_past_end
        if not committed:  # otherwise the report has it in the step for the applications
            warning = warn_of_passed_records(read_passed_records(report))
    with suppress(OSError):
        names = filter(_DATED_POSITIONS_FILE.fullmatch, names_in(paths.salvage))
        dated_files = [os.path.join(paths.salvage, name) for name in names]
    combined_file = os.path.join(paths.salvage, positions.ALL_NAME)
    needs_combined_file = _probe_file(combined_file) == "present" and not moves_no_group
    files = [combined_file] if needs_combined_file else [paths.positions, *dated_files]
    for file in files:
        state = _probe_file(file)
        has_exact_offsets = file == paths.positions
        if state == "absent" or (has_exact_offsets and moves_no_group):
            continue
        origin = "" if has_exact_offsets else "Some offsets come from earlier commits."
        warnings = [warning]
        if state == "inaccessible" or not os.access(file, os.R_OK):
            warnings.append(
                "This account cannot read the file, so use the one that ran the recovery."
            )
        if state == "inaccessible":
            warnings.append(
                f"If the file does not exist, or {paths.text_report} lists another file, "
                "follow that report."
            )
        yield cutover.build_offsets_step(
            file, context.settings, _FROM_START, origin, short_topics, warnings
        )


def _read_positions(file: str) -> set[positions.Position] | None:
    try:
        return set(positions.decode(read_limited(file)).positions)
    except OSError, ValueError:
        return None


def _probe_file(path: str) -> Literal["present", "absent", "inaccessible"]:
    """Check whether a regular file is at ``path``."""
    try:
        return "present" if stat.S_ISREG(os.stat(path).st_mode) else "absent"
    except FileNotFoundError, NotADirectoryError, ValueError:
        return "absent"
    except OSError:
        return "inaccessible"
