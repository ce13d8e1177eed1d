"""Plan a clean bootstrap for ``inspect-db bootstrap-plan``: empty a log directory and refill it.

This module deletes nothing. The plan lists the files that belong to the old storage and all other
files, and has the commands that save the data, empty the directory and restore the data. It marks
the directory as safe to empty only if all checks pass.

:func:`plan` first runs the broker's startup check on ``evidence``, a read-only view of the
directory, which gives the ``startup_plan``. If somebody has renamed files, it repeats the check as
if they had their old names (``reverted_plan``). From that result, a ``DirectorySalvage`` works out
which records, topics and groups can be saved, also from backups. The topics and groups to create
again are the *expectations*, which the operator reviews as ``expected.json``.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.console.progress import stage
from cursus.evidence import detect, ownership
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.ownership import Ownership
from cursus.formats.metadata.access_risks import Risk, find_risks
from cursus.formats.recovery.expectations import Expectations
from cursus.layout import FileKind
from cursus.replay import startup
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db import sources
from inspect_db.bootstrap.definitions import derive_expectations
from inspect_db.bootstrap.steps import (
    Step,
    Target,
    build_offsets_step,
    list_manual_steps,
    list_script_steps,
)
from inspect_db.check.renames import with_renames_reverted
from inspect_db.failure import Failure
from inspect_db.salvage import DirectorySalvage, open_backups
from inspect_db.salvage.backups import policies

_UNEXPANDED_SHELL_SYNTAX: Final = re.compile(r"[$*?\[\]{}`]|^~")


class TopLevelEntry(msgspec.Struct, frozen=True):
    """An entry at the top level of the log directory, with the number and size of its files."""

    name: str
    kind: str
    files: int
    bytes: int


class BootstrapPlan(msgspec.Struct, frozen=True):
    """The contents of the directory and the steps. The field names are the keys of ``--json``."""

    log_dir: str
    #: ``log_dir`` as an absolute path without symbolic links.
    resolved: str
    #: The entries that belong to the broker and are removed together, and all other entries.
    broker_entries: tuple[TopLevelEntry, ...] = msgspec.field(name="unit")
    other_entries: tuple[TopLevelEntry, ...] = msgspec.field(name="others")
    #: The reasons not to empty the directory.
    dangers: tuple[str, ...]
    #: The text and the commands of each of the eight steps.
    steps: tuple[tuple[str, tuple[str, ...]], ...]
    #: The topics and groups to create again, and what the operator must check in them.
    expectations: Expectations
    doubts: tuple[str, ...]
    #: Unrelated paths, such as ``lost+found``, that the commands leave alone.
    ignored_files: tuple[str, ...] = msgspec.field(default=(), name="litter")
    #: The approximate date of an older release that wrote the directory, and what it did not store.
    older_release: str | None = None
    never_stored: tuple[str, ...] = ()
    #: For scripts: only the steps that change something. The last is ``owner_step``, if any.
    route: tuple[Step, ...] = ()
    #: The step that restores the consumer offsets. The owner of the consumers must agree to it.
    owner_step: Step | None = None
    #: For each group whose offsets cannot be restored, the reason.
    without_positions: dict[str, str] = {}
    #: The topics whose new settings are less protective than before.
    access: tuple[Risk, ...] = ()

    @property
    def safe(self) -> bool:
        """Can an operator safely empty the directory after saving its data?"""
        return not self.dangers


def plan(
    log_dir: str,
    settings: Mapping[str, Any] | None = None,
    *,
    expect: str | None = None,
    backup_dir: str | None = None,
    delete_later_release: bool = False,
    fill_from: Sequence[str] = (),
) -> BootstrapPlan:
    """Plan the bootstrap of ``log_dir``. ``settings`` are from the broker's configuration file.

    ``expect`` is the file to which the caller writes the expectations. The commands write the
    backup to ``backup_dir``, by default the working directory. ``fill_from`` are the backups from
    which the salvage takes lost records. Raises :class:`Failure` if the directory or a backup
    cannot be examined.

    A directory that a later release wrote is unsafe to empty without ``delete_later_release``.
    """
    if not log_dir:
        raise Failure("the path of the directory is empty; is a variable not set?")
    if _UNEXPANDED_SHELL_SYNTAX.search(log_dir) and not os.path.isdir(log_dir):
        raise Failure(f"{log_dir} has a variable or a wildcard in it; pass the directory itself")
    if archive := sources.find_enclosing_archive(log_dir):
        raise Failure(
            f"{archive} is an archive. A plan deletes data, so it needs the broker's own log "
            "directory: run this command on the broker's machine"
        )
    resolved = os.path.realpath(log_dir)
    if reason := ownership.explain_protected_path(resolved):
        raise Failure(reason)
    expect = None if expect is None else _resolve_outside(resolved, expect)
    backup_dir = _choose_backup_dir(resolved, backup_dir)
    try:
        evidence = LogDirectory.at(resolved)
    except LogDirectoryError as error:
        raise Failure.of(error) from None
    with evidence, stage("checking"):
        startup_plan = startup.plan(evidence)
        with (
            with_renames_reverted(evidence, startup_plan) as (view, reverted_plan, _),
            open_backups(fill_from, view, reverted_plan) as backups,
        ):
            return _build_plan(
                evidence,
                startup_plan,
                DirectorySalvage(view, reverted_plan, backups, settings=settings),
                settings,
                name=log_dir,
                expect=expect,
                backup_dir=backup_dir,
                delete_later_release=delete_later_release,
            )


def list_obstacles(
    evidence: Evidence,
    startup_plan: Plan,
    salvage: DirectorySalvage,
    settings: Mapping[str, Any] | None,
    *,
    delete_later_release: bool = False,
) -> Iterator[str]:
    """Yield the reasons not to empty a directory on disk.

    ``salvage`` reads the directory as it would be without renames. A broker that may be running is
    no such reason: the recovery steps stop it first, and ``cursus replace`` takes the lock itself.
    """
    resolved = os.path.realpath(evidence.log_dir)
    owners = ownership.classify_ownership(evidence, startup_plan)
    if reason := ownership.explain_protected_path(resolved):
        yield reason
    yield from _check_contents(evidence, owners)
    yield from _check_configured_directory(resolved, settings or {})
    for backup in (item.backup for item in salvage.backup_comparisons):
        if is_inside(backup.name, resolved):
            yield f"the backup {backup.name} is inside the log directory, so it would be deleted"
    if (later := ownership.later_formats(salvage.plan, owners)) and not delete_later_release:
        yield ownership.explain_later_release(later)


def _build_plan(
    evidence: Evidence,
    startup_plan: Plan,
    salvage: DirectorySalvage,
    settings: Mapping[str, Any] | None,
    *,
    name: str,
    expect: str | None,
    backup_dir: str,
    delete_later_release: bool,
) -> BootstrapPlan:
    resolved = os.path.realpath(evidence.log_dir)
    reverted_plan = salvage.plan
    owners = ownership.classify_ownership(evidence, startup_plan)
    parts = tuple(_list_top_level(evidence, owners))
    dangers = [
        *_check_not_in_use(evidence),
        *list_obstacles(
            evidence, startup_plan, salvage, settings, delete_later_release=delete_later_release
        ),
    ]
    expectations, access, doubts = _derive_definitions(salvage)
    groups = salvage.consumers.positions.groups
    if later_formats := ownership.later_formats(reverted_plan, owners):
        doubts.append(
            "a later release of upstream Cursus wrote the directory, so groups and settings may "
            "be missing"
        )
    target = Target(
        resolved,
        backup_dir,
        expect,
        settings or {},
        has_records=any(topic != layout.INTERNAL_TOPIC for topic, _ in reverted_plan.partitions),
        later_release=bool(later_formats),
        fill_from=[item.backup.name for item in salvage.backup_comparisons],
        has_consumer_offsets=any(any(group.offsets.values()) for group in groups),
        has_closed_topics=any(risk.kind == "closed" for risk in access),
    )
    return BootstrapPlan(
        name,
        resolved,
        broker_entries=tuple(part for part in parts if part.name in owners.broker_paths),
        other_entries=tuple(part for part in parts if part.name not in owners.broker_paths),
        dangers=tuple(dangers),
        steps=list_manual_steps(target, safe=not dangers),
        expectations=expectations,
        doubts=tuple(doubts),
        ignored_files=tuple(owners.ignored),
        older_release=reverted_plan.release.date or None,
        never_stored=reverted_plan.release.never_stored,
        route=() if dangers else list_script_steps(target),
        owner_step=None if dangers else build_offsets_step(target),
        without_positions={
            group.group: group.inexact_reason for group in groups if group.inexact_reason
        },
        access=access,
    )


def _derive_definitions(
    salvage: DirectorySalvage,
) -> tuple[Expectations, tuple[Risk, ...], list[str]]:
    """Return the topics and groups to create, their access risks, and what to check in them."""
    doubts: list[str] = []
    known_settings = salvage.settings_of_topics
    expectations = derive_expectations(
        salvage.evidence,
        doubts,
        known_settings=known_settings,
        groups_from_backups=salvage.consumers.from_backups,
    )
    new_policies = expectations.policies
    old_policies = policies.collect_by_source(
        salvage.evidence, salvage.plan, salvage.backup_comparisons
    )
    topics_without_settings = new_policies.keys() - known_settings.keys()
    access = find_risks(new_policies, old_policies, topics_without_settings)
    doubts += _describe_access_risks(access)
    doubts += salvage.warn_of_backup_settings()
    return expectations, access, doubts


def _describe_access_risks(access: Sequence[Risk]) -> Iterator[str]:
    """Describe the access risks as doubts, which say what to check in the expectations."""
    for item in access:
        if item.kind == "wider_access":
            yield f"{item.topic} admits clients that {item.sources[0]} denies"
        elif item.kind == "lost_compaction":
            yield f"retention deletes live keys of {item.topic}, which {item.sources[0]} compacts"


def _resolve_outside(log_dir: str, path: str) -> str:
    """Resolve a path that is going to be written."""
    resolved = os.path.realpath(path)
    if is_inside(resolved, log_dir):
        raise Failure(f"{path} is inside the log directory, and nothing may be written there")
    return resolved


def _choose_backup_dir(log_dir: str, requested: str | None) -> str:
    if requested is None:
        # A backup inside the log directory would be deleted with it.
        return os.path.dirname(log_dir) if is_inside(os.getcwd(), log_dir) else os.getcwd()
    if not os.path.isdir(requested):
        raise Failure(f"{requested}: no such directory")
    return _resolve_outside(log_dir, requested)


def _list_top_level(evidence: Evidence, owners: Ownership) -> Iterator[TopLevelEntry]:
    files: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for entry in evidence.entries:
        if entry.type == "file":
            top = entry.path.partition("/")[0]
            files[top] += 1
            sizes[top] += entry.size
    for entry in evidence.children(""):
        kind = entry.kind if entry.path in owners.broker_paths else FileKind.UNKNOWN
        yield TopLevelEntry(entry.path, str(kind), files[entry.path], sizes[entry.path])


def _check_not_in_use(evidence: Evidence) -> Iterator[str]:
    """Yield a danger unless it is proven that no broker runs. Scripts delete after a safe plan."""
    if evidence.in_use:
        yield "a broker is using the directory; stop it first"
    elif evidence.in_use is None:
        yield (
            "it is unknown whether a broker is using the directory. In a container, follow the "
            "recovery steps of `inspect-db verdict`, or use `cursus replace`, which takes the "
            "lock itself"
        )


def _check_contents(evidence: Evidence, owners: Ownership) -> Iterator[str]:
    """The reasons in the directory itself not to empty it."""
    yield from ownership.list_reasons_not_to_empty(evidence, owners)
    if not owners.broker_paths and not owners.foreign:
        yield (
            detect.recognise(evidence.log_dir).wrong_path_message
            or "it contains no files of a broker"
        )


def _check_configured_directory(log_dir: str, settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield a danger if the configuration sets another log directory."""
    configured = settings.get("log_dir")
    if configured is not None and os.path.realpath(str(configured)) != log_dir:
        yield f"the configuration sets another log_dir: {configured}. Correct it, or omit --config"
