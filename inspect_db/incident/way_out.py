"""Write the recovery steps that need no knowledge of single files: their texts and commands.

``planner`` decides which procedure a directory needs. ``cursus repair`` cures storage in the
current formats, and keeps its offsets. All other storage is recovered into a new directory with new
offsets, which is then installed. The steps for single files are in ``file_steps``.

Commands are for a POSIX shell with GNU tools.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from cursus import layout
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.live_copy import find_side
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import never_loses_log_start
from cursus.replay.plan import Plan
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.cutover import START, START_APPLICATIONS, STOP
from inspect_db.bootstrap.steps import find_unused_paths, format_address_options, quote
from inspect_db.check.backup_directory import is_backup, is_configured
from inspect_db.check.steps import PlannedStep, add_notes, find_step
from inspect_db.incident import output_folder
from inspect_db.incident.output_folder import SpaceNeeded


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
    #: ``cursus repair`` is asking. If it can act, it needs no figures and no steps.
    wants_only_remedy: bool = False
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

    def format_recover_command(self, new_dir: str) -> str:
        """Return the command that recovers the log directory with the user's options."""
        return cutover.recover_command(
            self.log_dir,
            new_dir,
            fill_from=self.backup_paths,
            config=self.config,
            same_topics=self.same_topics,
            no_backups=self.no_backups,
        )

    def format_repair_command(self) -> str:
        """Return ``cursus repair`` with the fewest options that give it the verdict's evidence."""
        words = ["cursus repair"]
        copies = self.backup_paths
        is_named = bool(self.config) and is_configured(self.log_dir, self.settings)
        if self.config:
            words.append(f"--config {quote(self.config)}")
        if not (is_named and os.path.isabs(self.settings["log_dir"])):
            words.append(f"--log-dir {quote(self.log_dir)}")
        if self.no_backups:
            words.append("--no-backups")
        elif is_named and (series := self.settings.get("backup_series_dir")):
            copies = [it for it in copies if os.path.realpath(it) != os.path.realpath(series)]
        words += (f"--from {quote(path)}" for path in copies)
        words += (f"--same-topic={quote(topic)}" for topic in self.same_topics)
        return " ".join([*words, "--execute"])


RERUN_VERDICT: Final = PlannedStep(
    "rerun", "Run `inspect-db verdict` again, with the same options."
)
SUGGEST_BACKUP: Final = PlannedStep(
    "search", "Look for a backup, which may have the original records."
).with_notes(
    "after",
    "If you have one, run `inspect-db verdict` again with `--fill-from BACKUP` before you "
    "continue. With `--config`, the setting `backup_series_dir` names your backups and live copy.",
)
STOPS_AT_A_LOSS: Final = (
    "If anything would be lost, the command changes nothing, lists the loss, and says how to go on."
)
CHANGES_OFFSETS: Final = "The records get new offsets."
#: Exit code 3 of ``inspect-db salvage`` means that it has saved what it could.
ACCEPT_INCOMPLETE: Final = "|| [ $? -eq 3 ]"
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


def build_repair_step(context: CommandContext, *, rebuilds: bool) -> PlannedStep:
    """Return the step with ``cursus repair``. Only a person may add the option to accept a loss."""
    step = PlannedStep(
        "build" if rebuilds else "repair",
        "Repair the directory, which keeps all offsets.",
        context.format_repair_command(),
    )
    return step.with_notes("after", STOPS_AT_A_LOSS)


def build_step_for_copy(
    context: CommandContext, evidence: Evidence, *, keeps_offsets: bool
) -> PlannedStep:
    """Return the only step that recovers an archive or a backup into a new directory."""
    if context.is_backup:
        command = context.format_recover_command(context.choose_recovery_paths(evidence).new_dir)
        step = PlannedStep("build", "Build a recovered directory from this backup.", command)
    else:
        command = f"inspect-db recover ARCHIVE -o NEW_DIR{context.format_input_options()}"
        action = f"Build a recovered directory from this archive with `{command}`."
        step = PlannedStep("build", action)
    return step.with_notes(
        "after",
        "" if keeps_offsets else CHANGES_OFFSETS,
        "That command prints the steps that install the directory.",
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
    offsets: cutover.RestorableOffsets,
    *,
    older_release: bool,
) -> list[PlannedStep]:
    """Return the steps that build a directory with new offsets, and install it."""
    build = PlannedStep(
        "build",
        "Build a recovered directory, in which the records get new offsets.",
        context.format_recover_command(paths.new_dir),
    )
    return cutover.list_steps(
        context.log_dir,
        paths,
        context.settings,
        offsets,
        build=[build],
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
