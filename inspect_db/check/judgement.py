"""Get the result of the startup check of a log directory, or read it from a database.

The result has the startup steps, findings and actions. A directory is checked when the command
runs. A database contains the result that was computed when the database was built.

The *verdict* says whether a broker would start, a *finding* is one observation of the check, and an
*action* is a change that a broker makes at startup. A *plan* is the full result for a directory; a
:class:`Judgement` is the part that a database also stores. *JSON reports* are saved output of
``cursus-storage``, which can stand in for the files.

The database stores names and messages that are not UTF-8 as blobs, which ``from_name`` decodes.
"""

import json
import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from cursus.catalogue.findings import Finding, Lost
from cursus.evidence import confirm, detect
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.location import Location
from cursus.formats import timestamps
from cursus.formats.recovery.incomplete_transactions import (
    NOT_EXAMINED,
    ConsumerOffset,
    IncompleteTransaction,
    SurvivingOffsets,
)
from cursus.replay import partial, release, verdict_text
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.openings import Action, FileOutcome
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.verdicts import StepOutcome, Verdict, first_cause, verdict_of, with_possible_loss
from inspect_db import sources
from inspect_db.check.assessment import Assessment, Impact, Incident, Offer, Remedy, Step
from inspect_db.check.scrub_result import Scrub
from inspect_db.failure import Failure
from inspect_db.values import from_name, from_number_or_none
lazy from inspect_db.db.database import database_version, read_connection
lazy from inspect_db.db.record_reader import SqlConnection
lazy from inspect_db.migrations import SCHEMA_VERSION
lazy from inspect_db.schema.coverage import coverage_of
lazy from inspect_db.schema.unrecorded import OLD_VERDICT, is_unrecorded
lazy from inspect_db.sources.report_replay import replay

_NO_STEPS_NOTE = (
    "note: the recovery steps of the release that built this database are out of date, and are "
    "not shown. Keep the directory as it is, and run `inspect-db verdict` of this release on it."
)


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of the startup check of a directory.

    ``as_of`` is the assumed startup time, in nanoseconds since 0001-01-01. ``holds_nothing`` is
    true if the directory has neither a manifest nor a partition. ``built_at`` is the build time of
    the database that contains the result, or ``None`` if a directory was checked. ``assessment``
    has the incidents, impact and recovery steps, or is ``None`` if they were not computed.

    ``in_use`` says whether a broker was using the directory, and is ``None`` if that is unknown.
    ``startup_verdict`` says only what a broker notices at startup. Report :attr:`verdict` instead.
    """

    log_dir: str
    in_use: bool | None
    as_of: int
    startup_verdict: Verdict
    steps: tuple[StepOutcome, ...]
    actions: tuple[Action, ...]
    findings: tuple[Finding, ...]
    holds_nothing: bool
    built_at: str | None = None
    assessment: Assessment | None = None
    #: What cures the directory. It depends on the copies, so no database stores it.
    remedy: Remedy | None = None
    #: Optional steps: commands that may help, and that only a person can decide to run.
    offers: tuple[Offer, ...] = ()
    #: A backup has something that the directory lacks, and no deliberate removal explains it.
    behind_copy: bool = False
    #: The result of comparing every record with the backups.
    scrub: Scrub = field(default_factory=Scrub, hash=False)
    #: How many readable records have a checksum, and how many have none. No database stores this.
    checked_records: int | None = None
    unchecked_records: int | None = None

    @classmethod
    def of(cls, plan: Plan) -> Judgement:
        """Convert a startup plan to the result of a startup check."""
        return cls(
            log_dir=plan.log_dir,
            in_use=plan.in_use,
            as_of=plan.as_of,
            startup_verdict=plan.verdict,
            steps=plan.steps,
            actions=plan.actions,
            findings=plan.findings,
            holds_nothing=plan.holds_nothing,
        )

    @classmethod
    def of_reports(cls, name: str, findings: Sequence[Finding], as_of: int) -> Judgement:
        """The result for JSON reports, which never decide whether a broker starts."""
        steps = partial.group_into_unreached_steps(findings)
        ordered = tuple(item for step in steps for item in step.findings)
        return cls(
            log_dir=name,
            in_use=None,
            as_of=as_of,
            startup_verdict="undetermined",
            steps=steps,
            actions=(),
            findings=ordered,
            holds_nothing=False,
        )

    @property
    def verdict(self) -> Verdict:
        """The verdict of every command, page and database: a possible loss counts as damage."""
        if self.data_may_be_missing:
            return with_possible_loss(self.startup_verdict)
        return self.startup_verdict

    @property
    def first_cause(self) -> Finding | None:
        """The first finding that causes ``startup_verdict``, or ``None`` for a clean start."""
        return first_cause(self.startup_verdict, self.findings)

    @property
    def data_may_be_missing(self) -> bool:
        """Do the files point to data that a broker would not serve?"""
        if self.behind_copy or self.scrub.doubts_directory:
            return True
        if self.assessment is not None and self.assessment.impact:
            return True
        is_proven = self.startup_verdict == "starts_with_damage"
        return is_proven or bool(find_signs_of_loss(self.findings))


def judge(
    path: sources.UserPaths | sources.Source,
    config: StartupConfig | None = None,
    as_of: int = 0,
    *,
    allow_topic_directory: bool = False,
) -> Judgement:
    """The result of the startup check of any evidence, or the result stored in a database.

    ``config`` and ``as_of`` do not apply to a database. Raises :class:`Failure`, also for a topic
    directory unless ``allow_topic_directory`` is set.
    """
    with sources.open_source(path) as source:
        if source.kind == "database":
            with read_connection(source.name) as connection:
                return judge_database(connection, source.name)
        if source.reports is not None:
            return Judgement.of_reports(source.name, replay(source.reports).findings, as_of)
        location = (
            source.require_files() if allow_topic_directory else source.require_whole_directory()
        )
        with open_and_check(location, config, as_of) as (_, plan):
            return Judgement.of(plan)


# -- a directory -----------------------------------------------------------------------


@contextmanager
def open_and_check(
    log_dir: str | Location,
    config: StartupConfig | None = None,
    as_of: int = 0,
    *,
    for_writer: bool = True,
) -> Iterator[tuple[LogDirectory, Plan]]:
    """Open a log directory and compute its startup plan. Raises :class:`Failure`.

    A path must name a whole log directory, or an archive of one. If a later upstream release wrote
    it, the plan answers for that broker, unless ``for_writer`` is false.
    """
    try:
        with ExitStack() as stack:
            if isinstance(log_dir, str):
                log_dir = stack.enter_context(
                    sources.open_source(log_dir)
                ).require_whole_directory()
            yield stack.enter_context(
                confirm.open_and_check(log_dir, config, as_of, for_writer=for_writer)
            )
    except LogDirectoryError as error:
        raise Failure.of(error) from None


# -- a database ------------------------------------------------------------------------


def read_judgement(connection: SqlConnection, *, transactions: bool = True) -> Judgement:
    """Read the result of the startup check, with that of :func:`read_assessment`."""
    log_dir, in_use, as_of, verdict, built_at = connection.execute(
        "select log_dir, in_use, as_of, verdict, built_at from build"
    ).fetchone()
    findings = tuple(_read_findings(connection))
    writer = release.Release.of(findings)
    if writer.age == "later" and not writer.is_judged_by_writer:
        # A stored finding can have the advice to empty such a directory, so replace it.
        findings = tuple(map(release.with_later_advice, findings))
    steps = tuple(
        StepOutcome(step, name, outcome, tuple(item for item in findings if item.step == step))
        for step, name, outcome in connection.execute(
            "select step, name, outcome from recovery_steps order by step"
        )
    )
    actions: Iterable[Any] = ()
    holds_something = True
    is_whole_directory = coverage_of(connection) is None
    if is_whole_directory:
        actions = connection.execute(
            "select step, kind, path, position, message, detail from recovery_actions "
            "order by action_id"
        )
        (holds_something,) = connection.execute(
            "select exists (select 1 from files where kind = 'topic_manifest') "
            "or exists (select 1 from partitions)"
        ).fetchone()
    return Judgement(
        log_dir=from_name(log_dir),
        in_use=None if in_use is None else bool(in_use),
        as_of=timestamps.parse(as_of),
        # The stored verdict also counts a possible loss.
        startup_verdict=verdict_of(steps) if verdict == "starts_with_damage" else verdict,
        steps=steps,
        actions=tuple(
            Action(
                step=step,
                kind=kind,
                path=from_name(path),
                position=position,
                message=from_name(message),
                files=_parse_changed_files(detail),
            )
            for step, kind, path, position, message, detail in actions
        ),
        findings=findings,
        holds_nothing=not holds_something,
        built_at=built_at,
        assessment=read_assessment(connection, transactions=transactions),
    )


def complete_stored_verdict(connection: SqlConnection) -> Verdict:
    """Replace the startup check's verdict in ``build`` with the full one, and return that."""
    verdict: Verdict
    (verdict,) = connection.execute("select verdict from build").fetchone()
    if with_possible_loss(verdict) != verdict:
        verdict = read_judgement(connection, transactions=False).verdict
        connection.execute("update build set verdict = ?", (verdict,))
    return verdict


def read_assessment(connection: SqlConnection, *, transactions: bool = False) -> Assessment | None:
    """Read the assessment. It is ``None`` if it was not recorded, or for a part of a directory.

    The incomplete transactions can be many, so they stay unknown without ``transactions``.
    """
    if not _is_assessed(connection):
        return None

    def decode_optional(value: Any) -> str | None:
        return None if value is None else from_name(value)

    incidents = connection.execute(
        "select kind, text, path, position from incidents order by number"
    ).fetchall()
    impact = connection.execute(
        "select topic, partition, group_name, aggregate, measure, records, precision "
        "from impact order by number"
    ).fetchall()

    # The table ``way_out`` has the steps for the operator, whereas ``recovery_steps`` has the
    # phases of a broker's startup.
    steps = connection.execute(
        "select text, command, owner, without_it from way_out order by step"
    ).fetchall()
    return Assessment(
        tuple(
            Incident(kind, from_name(text), decode_optional(path), position)
            for kind, text, path, position in incidents
        ),
        tuple(
            Impact(
                topic=decode_optional(topic),
                partition=partition,
                group=decode_optional(group),
                aggregate=decode_optional(aggregate),
                measure=measure,
                records=from_number_or_none(records),
                precision=precision,
            )
            for topic, partition, group, aggregate, measure, records, precision in impact
        ),
        tuple(
            Step(from_name(text), command, bool(restores_offsets), decode_optional(if_skipped))
            for text, command, restores_offsets, if_skipped in steps
        ),
        read_incomplete_transactions(connection) if transactions else NOT_EXAMINED,
    )


def read_incomplete_transactions(
    connection: SqlConnection, where: str = "1", values: Sequence[Any] = (), limit: int = -1
) -> tuple[IncompleteTransaction, ...]:
    """Read the rows of the table ``incomplete_transactions`` that match an SQL condition."""
    rows = connection.execute(
        "select transactional_id, epoch, topic, partition, certainty, surviving_offsets, "
        f"consumer_offsets from incomplete_transactions where {where} order by number limit ?",
        (*values, limit),
    )
    return tuple(
        IncompleteTransaction(
            transactional_id=None if name is None else from_name(name),
            epoch=epoch,
            topic=None if topic is None else from_name(topic),
            partition=partition,
            certainty=certainty,
            surviving_offsets=tuple(SurvivingOffsets(**it) for it in json.loads(surviving)),
            consumer_offsets=tuple(ConsumerOffset(**it) for it in json.loads(committed)),
        )
        for name, epoch, topic, partition, certainty, surviving, committed in rows
    )


def read_headline(connection: SqlConnection) -> tuple[str, str]:
    """Return the headline and its sentence for the verdict of a database."""
    (verdict,) = connection.execute("select verdict from build").fetchone()
    codes = ", ".join(f"'{code}'" for code in sorted(verdict_text.HEADLINE_CODES))
    is_first_cause = "finding_id = (select first_cause from build)"
    is_needed = f"code in ({codes}) or effect = 'data_missing' or {is_first_cause}"
    return verdict_text.headline(verdict, list(_read_findings(connection, is_needed)))


def _is_assessed(connection: SqlConnection) -> bool:
    """Does the database have an assessment? It needs a whole log directory."""
    return not is_unrecorded(connection, "assessment") and coverage_of(connection) is None


def read_release(connection: SqlConnection) -> release.Release:
    """Which release wrote the directory of a database."""
    names_other_release = (
        """instr(detail, '"older_release"') or instr(detail, '"later_release"') """
        "or code = 'unsupported_record_format'"
    )
    return release.Release.of(list(_read_findings(connection, names_other_release)))


def judge_database(connection: SqlConnection, path: str) -> Judgement:
    """The result stored in the open database at ``path``. Warns of what an old build has missed.

    Raises :class:`Failure` if the database is not that of a log directory.
    """
    stored = read_judgement(connection)
    if stored.holds_nothing:
        _require_stored_log_directory(connection, stored.log_dir)
    logger = logging.getLogger(__name__)
    if is_unrecorded(connection, "recovery steps"):
        logger.warning(_NO_STEPS_NOTE)
    # If the file itself is older, its migration has just given this warning.
    is_migrated = database_version(path) == SCHEMA_VERSION
    if is_migrated and is_unrecorded(connection, "verdict"):
        logger.warning("warning: %s", OLD_VERDICT)
    return stored


def _require_stored_log_directory(connection: SqlConnection, log_dir: str) -> None:
    """Reject a database whose files are not those of a log directory."""
    # For each directory, the names in it and whether each is a directory.
    tree: dict[str, dict[str, bool]] = {}
    for path, type_ in connection.execute("select path, type from files"):
        parent, name = os.path.split(os.path.join(log_dir, from_name(path)))
        tree.setdefault(parent, {})[name] = type_ == "directory"
    mistake = detect.recognise_tree(log_dir, lambda path: tree.get(path, {})).wrong_path_message
    if mistake is not None:
        raise Failure(f"this database was built from the wrong directory. {mistake}")


def _parse_changed_files(detail: str) -> tuple[FileOutcome, ...]:
    """The files that an action changes."""
    return tuple(FileOutcome(**outcome) for outcome in json.loads(detail)["files"])


def _read_findings(connection: SqlConnection, condition: str = "true") -> Iterator[Finding]:
    """Findings in the order in which a broker would find them."""
    cursor = connection.execute(
        "select code, path, severity, effect, step, message, action, position, length, "
        "detail, lost_bytes, lost_records, lost_first_offset, lost_last_offset "
        f"from findings where {condition} order by finding_id"
    )
    for (
        code,
        path,
        severity,
        effect,
        step,
        message,
        action,
        position,
        length,
        detail,
        *lost_columns,
    ) in cursor:
        has_loss = any(value is not None for value in lost_columns)
        yield Finding(
            code=code,
            path=from_name(path),
            severity=severity,
            effect=effect,
            step=step,
            message=from_name(message),
            action=action,
            position=position,
            length=length,
            lost=Lost(*map(from_number_or_none, lost_columns)) if has_loss else None,
            detail=json.loads(detail),
        )
