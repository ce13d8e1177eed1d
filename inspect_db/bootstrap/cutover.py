"""The paths and steps of a cutover: replacing a log directory with a recovered one.

Both ``inspect-db verdict`` and ``inspect-db recover`` print these steps, so they agree in text and
numbering.

A *salvage* saves the readable records of the old directory. A *rebuild* keeps their offsets. A
*translation* renumbers them, so it needs further steps for consumer offsets and backups.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final

from cursus import layout
from cursus.console.name_lists import format_names
from cursus.console.terminal import format_quantity
from cursus.evidence import recovery_report
from cursus.evidence.live_copy import NEW_COPY_ADVICE
from cursus.formats.recovery import positions
from cursus.formats.recovery.salvage_report import DatedPositions, PassedRange, SavedGroup
from cursus.layout import FileClass
from cursus.replay.interfaces import Entry
from inspect_db.bootstrap.steps import (
    advise_on_client_access,
    format_address_options,
    quote,
    warn_of_address,
)
from inspect_db.check.steps import PlannedStep, add_notes
from inspect_db.salvage.backups.passed_records import warn_of_passed_records

STOP: Final = PlannedStep("stop", "Stop the applications and the broker.", "systemctl stop cursus")
START: Final = PlannedStep("start", "Start the broker.", "systemctl start cursus")
#: The systemd unit may still name the older program.
_START_CURRENT: Final = replace(START, action="Start the current broker, not the older one.")
START_APPLICATIONS: Final = PlannedStep("applications", "Start the applications.")
_START_AFTER_ADVICE: Final = replace(
    START_APPLICATIONS, action="Start the applications once their owners have followed the advice."
)
_BUILT: Final = PlannedStep("build", "The recovered directory is already built.")
NEW_SERIES_ADVICE: Final = "If you make nightly backups, run the next one with `--new-series`."
_NEW_BACKUP: Final = PlannedStep(
    "backup",
    "Older backups no longer match, so take a new one, with `--new-series` if you use `--series`; "
    + NEW_COPY_ADVICE.lower(),
)
#: The operator of upstream's broker can have neither a series nor a live copy.
_FOR_UPSTREAM: Final = {
    START: replace(START, action="Start upstream Cursus, which accepts a recovered directory."),
    _NEW_BACKUP: replace(_NEW_BACKUP, action="Older backups no longer match, so take a new one."),
}
_RESTORE_OFFSETS: Final = "Restore the consumer offsets before you start any consumer."
ASK_CONSUMER_TEAM: Final = (
    "Check with the team that runs the consumers, because offsets cannot be moved back."
)
_REMOVE_TOPIC: Final = (
    "remove the topic's lines from the file, which step 2 writes, before you run this command. "
    "Its groups then reprocess the whole topic"
)
#: Older offsets would revive a deleted group, or make a new group with its name skip records.
_IF_DELETED: Final = "If you have since deleted a group, first remove it from the file."
#: Lines of JSON with binary values need a third more than the log, and so does a new log for the
#: short records of older releases.
_SIZE_FACTOR: Final = 1.35


@dataclass(frozen=True, slots=True)
class RecoveryPaths:
    """The paths that a recovery writes next to ``new_dir``.

    ``new_dir`` is absolute and has no trailing slash.
    """

    new_dir: str

    @classmethod
    def find_unused(cls, new_dir: str) -> RecoveryPaths:
        """Return the paths for ``new_dir``, or else ``new_dir-2`` and so on, to overwrite nothing.

        An unfinished recovery does not use up a name, because the next one removes it.
        """
        choices = (cls(f"{new_dir}-{n}" if n > 1 else new_dir) for n in count(1))
        return next(
            paths
            for paths in choices
            if not any(map(os.path.lexists, (*paths.outputs, paths.archive)))
        )

    @property
    def salvage(self) -> str:
        """The directory of salvaged records, including those that were not restored."""
        return recovery_report.salvage_path(self.new_dir)

    @property
    def positions(self) -> str:
        """The file with the consumer offsets."""
        return os.path.join(self.salvage, positions.FILE_NAME)

    @property
    def settings_file(self) -> str:
        """The file in which the operator can correct settings that are unknown."""
        return os.path.join(self.salvage, "expected.json")

    @property
    def text_report(self) -> str:
        """The report as text."""
        return recovery_report.text_report_path(self.new_dir)

    @property
    def report(self) -> str:
        """The report as JSON."""
        return recovery_report.report_path(self.new_dir)

    @property
    def staging_dir(self) -> str:
        """The staging directory, in which everything is built."""
        return recovery_report.staging_path(self.new_dir)

    @property
    def archive(self) -> str:
        """Where the steps keep the old directory."""
        return f"{self.new_dir}-archive"

    @property
    def outputs(self) -> tuple[str, ...]:
        """The outputs of a recovery, in the order in which they appear."""
        return self.salvage, self.text_report, self.report, self.new_dir


def estimate_salvage_bytes(size: int) -> int:
    """An estimate of the bytes that the salvage of logs with ``size`` bytes needs."""
    return int(size * _SIZE_FACTOR)


def estimate_recovery_bytes(entries: Iterable[Entry]) -> int:
    """An estimate of the bytes that the salvage and the new directory need together."""
    data_bytes = 0
    for entry in entries:
        is_log = entry.path.endswith((".log", ".log.deleted"))
        is_snapshot = layout.file_class(entry.kind) is FileClass.CLIENT_DATA
        if (is_log or is_snapshot) and entry.topic != layout.INTERNAL_TOPIC:
            data_bytes += entry.size
    return 2 * estimate_salvage_bytes(data_bytes)


def recover_command(
    source: str,
    new_dir: str,
    *,
    fill_from: Sequence[str] = (),
    config: str | None = None,
    expect: str | None = None,
    same_topics: Sequence[str] = (),
    no_backups: bool = False,
) -> str:
    """Return the ``recover`` command for a step. It exits with 0 even if data is missing."""
    options = format_input_options(fill_from, config, expect, same_topics, no_backups=no_backups)
    return f"inspect-db recover {quote(source)} -o {quote(new_dir)} --allow-missing{options}"


def format_input_options(
    fill_from: Sequence[str],
    config: str | None,
    expect: str | None = None,
    same_topics: Sequence[str] = (),
    *,
    no_backups: bool = False,
) -> str:
    """Return the options that pass these files and topics to a command, each after a space."""
    path_options = [
        ("--config", config),
        ("--expect", expect),
        *(("--fill-from", path) for path in fill_from),
    ]
    files = "".join(f" {flag} {quote(path)}" for flag, path in path_options if path)
    files += " --no-backups" if no_backups else ""
    return files + "".join(f" --same-topic={quote(topic)}" for topic in same_topics)


def replace_command(
    log_dir: str,
    source: str,
    archive: str,
    config: str | None,
    *,
    execute: bool = True,
    later_release: bool = False,
) -> str:
    """Return the ``replace`` command. With ``config``, it forecasts what retention deletes."""
    paths = f"--log-dir {quote(log_dir)} --with {quote(source)} --archive {quote(archive)}"
    options = f" --config {quote(config)}" if config else ""
    if later_release:  # the command reads a configuration as this project's broker does
        options = " --delete-later-release"
    if execute:
        options += " --execute"
    return f"cursus replace {paths}{options}"


@dataclass(frozen=True, slots=True)
class RestorableOffsets:
    """How many records the groups need not reprocess if their offsets are restored.

    Without offsets, groups start at 0. So restoring the offsets 30 and 12 *spares* 42 records. The
    sums use the offsets of the new directory, because the old ones also count transaction markers
    and deleted records.

    Some groups get their exact last offsets. If those are lost, a group gets the older offsets in
    ``fallback``, from a backup or from its last readable commit.
    """

    spared_by_exact: int = 0
    spared_by_fallback: int = 0
    fallback: DatedPositions | None = None
    #: The topics with a log that ends before a committed offset.
    short_topics: Sequence[str] = ()
    #: The restored records that the offsets of groups are already past.
    passed_records: Sequence[PassedRange] = ()
    #: The part of ``spared_by_exact`` that the recovery commits itself.
    spared_by_commits: int = 0
    exact_groups: Sequence[SavedGroup] = ()

    @property
    def spared_records(self) -> int:
        """The records that all offsets together spare."""
        return self.spared_by_exact + self.spared_by_fallback

    def subtract_commits(self) -> RestorableOffsets:
        """Return the offsets that the recovery leaves to the owner of the consumers."""
        spared = self.spared_by_exact - self.spared_by_commits
        return replace(self, spared_by_exact=spared, spared_by_commits=0)

    def list_undecided_groups(self) -> list[str]:
        """Return the groups with offsets that the recovery does not commit."""
        earlier = self.fallback.groups if self.fallback and self.spared_by_fallback else ()
        names = {it.group for it in earlier if any(it.offsets_by_partition().values())}
        for group in self.exact_groups if self.short_topics and self.spared_by_exact else ():
            offsets = group.offsets_by_partition().items()
            if any(offset and topic in self.short_topics for (topic, _), offset in offsets):
                names.add(group.group)
        return sorted(names)

    @property
    def file_name(self) -> str:
        """The file to restore from: that of the exact offsets, the older ones, or both."""
        if not (self.spared_by_fallback and self.fallback):
            return positions.FILE_NAME
        return (
            positions.ALL_NAME
            if self.spared_by_exact
            else positions.format_dated_file_name(self.fallback.date)
        )


def list_steps(
    log_dir: str,
    paths: RecoveryPaths,
    settings: Mapping[str, Any],
    offsets: RestorableOffsets,
    *,
    build: Sequence[PlannedStep] = (_BUILT,),
    older_release: bool = False,
    later_release: bool = False,
    config: str | None = None,
) -> list[PlannedStep]:
    """The steps of a translation. The verdict and ``recover`` differ only in the step ``build``.

    ``settings`` are from the broker's configuration file ``config``. ``older_release`` and
    ``later_release`` say who wrote ``log_dir``.
    """
    are_committed = bool(offsets.spared_by_commits)
    warning = warn_of_passed_records(offsets.passed_records, are_committed=are_committed)
    if are_committed:
        remaining = offsets.subtract_commits()
        names = format_names(remaining.list_undecided_groups())
        action = f"Restore the consumer offsets of {names} before you start their consumers."
        resets = [replace(it, action=action) for it in _plan_restoring(paths, settings, remaining)]
    else:
        resets = list(_plan_restoring(paths, settings, offsets, warning))
    rest = [_START_CURRENT if older_release else START, *resets, START_APPLICATIONS, _NEW_BACKUP]
    if are_committed:  # the warning also concerns the groups that no step moves
        rest = add_notes(rest, "applications", "before", warning)
    if later_release:
        rest = [_FOR_UPSTREAM.get(it, it) for it in rest]
    return [STOP, *build, _plan_install(log_dir, paths, config, later_release=later_release), *rest]


def list_rebuild_steps(
    log_dir: str, paths: RecoveryPaths, config: str | None, *, concerns_applications: bool
) -> list[PlannedStep]:
    """The steps that install a rebuilt directory. Groups, backups and live copies just go on."""
    install = _plan_install(log_dir, paths, config)
    if concerns_applications:
        return [STOP, install, START, _START_AFTER_ADVICE]
    return [replace(STOP, action="Stop the broker."), install, START]


def _plan_install(
    log_dir: str, paths: RecoveryPaths, config: str | None, *, later_release: bool = False
) -> PlannedStep:
    return PlannedStep(
        "install",
        "Install the recovered directory, and archive the old one.",
        replace_command(log_dir, paths.new_dir, paths.archive, config, later_release=later_release),
    )


def _plan_restoring(
    paths: RecoveryPaths, settings: Mapping[str, Any], offsets: RestorableOffsets, warning: str = ""
) -> Iterator[PlannedStep]:
    """Yield the step that restores ``offsets``, unless it would move no group."""
    if offsets.spared_records:
        command = reset_command(os.path.join(paths.salvage, offsets.file_name), settings)
        warnings = [origin, _IF_DELETED] if (origin := _describe_origin(offsets)) else []
        if topics := offsets.short_topics:
            warnings.append(f"{positions.format_new_records_warning(topics, _REMOVE_TOPIC)}.")
        warnings += [warning] if warning else []
        if_skipped = describe_skipping(offsets.spared_records)
        yield plan_offsets_step([command], settings, if_skipped, warnings)


def plan_offsets_step(
    commands: Sequence[str], settings: Mapping[str, Any], if_skipped: str, warnings: Sequence[str]
) -> PlannedStep:
    """Return the step in which ``commands`` restore consumer offsets.

    Without ``warnings``, the offsets are exact, so the consumers' team has nothing to decide.
    """
    step = PlannedStep("offsets", _RESTORE_OFFSETS, " && ".join(commands), if_skipped=if_skipped)
    if warnings:
        step = step.with_notes("before", ASK_CONSUMER_TEAM).with_notes("after", *warnings)
    advice = advise_on_connection(settings)
    if advice and len(commands) > 1:  # an appended option would reach only the last one
        advice += f" That applies to each of the {len(commands):,} commands in this line."
    return step.with_notes("connection", advice)


def describe_skipping(records: int) -> str:
    """Say what happens if the consumer offsets are not restored."""
    return (
        "If you skip this step, consumers reprocess up to "
        f"{format_quantity(records, 'more record')}."
    )


def _describe_origin(offsets: RestorableOffsets) -> str:
    """Say where the inexact offsets come from, or return ``""`` if all are exact."""
    if not (offsets.spared_by_fallback and (dated := offsets.fallback)):
        return ""
    # A group that does not continue from its last readable commit gets its offsets from a backup.
    from_backup = any(item.group not in dated.last_readable for item in dated.groups)
    sources = []
    if from_backup:
        sources.append(f"the {dated.date} backup")
    if dated.last_readable:
        sources.append("the last readable commits")
    return (
        f"{'Some' if offsets.spared_by_exact else 'The'} offsets "
        f"are based on {' and '.join(sources)}, and may be lower than what was committed."
    )


def reset_command(file: str, settings: Mapping[str, Any]) -> str:
    """Return the command that commits the consumer offsets in ``file``."""
    broker_options = format_address_options(settings).broker
    return f"cursus offset reset{broker_options} --from {quote(file)} --execute"


def advise_on_connection(settings: Mapping[str, Any]) -> str:
    """Say which connection options the user must check or add, if any."""
    return (warn_of_address(settings) + advise_on_client_access(settings)).lstrip()
