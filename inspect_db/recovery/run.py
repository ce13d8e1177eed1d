"""A recovery from its first check to its report."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from msgspec import structs

from cursus import restore
from cursus.console.display import safe_text
from cursus.console.progress import stage
from cursus.console.terminal import counted, spanned
from cursus.evidence import recovery_report
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.lock_probe import is_path_in_use
from cursus.formats.metadata import access_risks
from cursus.formats.recovery import expectations, positions
from cursus.formats.recovery.expectations import ExpectedTopic
from cursus.formats.recovery.salvage_report import Report
from cursus.host import mounts
from cursus.user_files import read_limited
from inspect_db import sources
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.definitions import expectations_of
from inspect_db.check.assessment import Step
from inspect_db.check.scrub_result import describe_repairs
from inspect_db.failure import Failure
from inspect_db.recovery import finalise, result
from inspect_db.recovery.missing import missing
from inspect_db.recovery.private_broker import PrivateBroker
from inspect_db.recovery.request import Request, require_outside, size_needed
from inspect_db.recovery.restore_step import expected_topics, fill
from inspect_db.recovery.result import Result
from inspect_db.recovery.summary import EXAMPLE, screen
from inspect_db.recovery.work_dir import Workshop, taken, workshop, write
from inspect_db.salvage import salvage_with_report
from inspect_db.salvage.backfill import MAY_HAVE_EXPIRED


def recover(request: Request) -> Result:
    """Build the new directory, unless the same request already has. Raises :class:`Failure`."""
    request.require_separate_places()
    digest, beside = request.digest(), request.beside
    if os.path.lexists(beside.new_dir):
        with stage("validating the new directory"):
            found = _earlier(beside, digest)
        if os.path.lexists(beside.unfinished):
            with workshop(beside):
                pass  # the earlier run was killed before it had removed the folder
        return found
    with sources.opened(request.source) as source:
        require_outside(beside.new_dir, source.within or source.name)
        size = size_needed(source)
        with workshop(beside) as shop:
            shop.require_free_names()
            request.require_room(size)
            broker = PrivateBroker(shop, request.limits)
            with broker.prepared():
                found = _build(request, source, shop, broker, digest)
            write(shop.screen, "".join(f"{line}\n" for line in screen(found)).encode())
            write(shop.report, result.encode(found))
            shop.give_names()
    return found


def _earlier(beside: cutover.Beside, digest: str) -> Result:
    """The result of an earlier run, if it is whole and answers the same request."""
    new_dir = beside.new_dir
    try:
        if not os.path.isfile(beside.report):
            raise taken(new_dir)
        found = result.decode(read_limited(beside.report))
    except ValueError as error:
        raise taken(new_dir, f", and {beside.report} is {error}") from None
    if (found.new_dir, found.request) != (new_dir, digest):
        raise taken(new_dir, ", but the source or the options have changed since its recovery")
    problem: str | None = "it has another checksum list, or none"
    with suppress(FileNotFoundError, NotADirectoryError):
        if finalise.list_digest(new_dir) == found.checksum_list:
            problem = finalise.problem_of(new_dir)
    for path in filter(None, (found.salvage, found.positions, found.expected)):
        problem = problem or (None if os.path.exists(path) else f"{path} is missing")
    if problem:
        raise taken(new_dir, f", but has changed since its recovery: {problem}")
    return found


def _build(
    request: Request, source: sources.Source, shop: Workshop, broker: PrivateBroker, digest: str
) -> Result:
    beside, in_use = request.beside, _is_in_use(source)
    state = _state(source)
    report = salvage_with_report(
        source, shop.salvage, fill_from=request.fill_from, settings=request.settings
    )
    # Copies and the journal can add any amount, which the first estimate does not know.
    files = (os.path.join(shop.salvage, item.file) for item in report.partitions if item.records)
    size = sum(map(os.path.getsize, files))
    request.require_room(size)
    given = request.expected or expectations.Expectations()
    known = {it.topic for it in report.topics if it.definition} | {it.topic for it in given.topics}
    more = guesses(source, report, {item.topic for item in report.topics} - known)
    wanted = expectations.Expectations((*given.topics, *more), given.groups)
    os.mkdir(shop.log_dir, 0o700)
    try:
        salvage = restore.Salvage(shop.salvage)
    except restore.RestoreError as error:
        raise Failure("; ".join(error.args)) from error
    sent = asyncio.run(fill(broker, salvage, wanted))

    with stage("validating the new directory"):
        finalise.seal(shop.log_dir)
        topics, groups = finalise.counted_in(shop.log_dir, sent)
    on_disk = source.name if source.archive is None else None
    warnings = list(finalise.hand_over(shop.log_dir, on_disk, beside.new_dir))
    if on_disk and (where := mounts.ends_before(beside.new_dir, on_disk)):
        warnings.append(
            f"{beside.new_dir} is {where}, so it will be lost, together with the salvage and the "
            "archive of the steps below. Recover to persistent storage instead"
        )

    def inside(path: str) -> str:
        return os.path.join(shop.salvage, os.path.basename(path))

    if sent.positions is not None:
        content = positions.encode(sent.positions, sent.last_records, sent.unknown)
        write(inside(beside.positions), content)
    if sent.dated:
        write(inside(sent.dated_name), positions.encode(sent.dated, sent.last_records))
    if _offsets(report, sent).file_name == positions.ALL_NAME:
        moved = [*(sent.positions or ()), *sent.dated]
        names = {item.group for item in moved}
        rest = {name: why for name, why in sent.unknown.items() if name not in names}
        write(inside(positions.ALL_NAME), positions.encode(moved, sent.last_records, rest))
    if sent.unproven:
        write(inside(positions.UNPROVEN_NAME), positions.encode(sent.unproven, sent.last_records))
    guessed = expected_topics(it.wanted for it in sent.topics if it.wanted.name not in known)
    unknown, expected, repeat = sorted(item.topic for item in guessed), None, None
    policies = access_risks.policies(item.wanted for item in sent.topics)
    risks = report.risks(policies, {access_risks.EXPECTATIONS: given.policies})
    if named := {item.topic for item in risks}:
        expected = beside.expected
        added = named.difference(given.policies)
        drafted = expected_topics(it.wanted for it in sent.topics if it.wanted.name in added)
        draft = expectations.Expectations((*drafted, *given.topics), given.groups)
        write(inside(expected), expectations.encode(draft))
        repeat = _again(request, expected)
    logins = _logins(sent, policies)
    lacks = tuple(missing(report, sent, topics, unknown))
    notes = [text.replace(shop.salvage, beside.salvage) for text in _notes(report, sent)]
    return Result(
        complete=report.complete and not (lacks or source.plain_tar or source.kind == "topic"),
        source=source.name,
        new_dir=beside.new_dir,
        salvage=beside.salvage,
        positions=None if sent.positions is None else beside.positions,
        records=sum(item.records for item in topics),
        topics=topics,
        groups=groups,
        open_topics=tuple(sorted(item.topic for item in guessed if item.auth_policy == "open")),
        expected=expected,
        repeat=repeat,
        missing=lacks,
        notes=tuple(dict.fromkeys(notes)),
        steps=tuple(_steps(request, source, report, sent, logins, in_use or _is_in_use(source))),
        request=digest,
        source_state=state,
        borrowed=report.borrowed,
        warnings=tuple(warnings),
        checksum_list=finalise.list_digest(shop.log_dir),
        access=risks,
        logins=logins,
        differences=report.differences,
        lost_keys=tuple(item for part in report.partitions for item in part.lost_keys),
    )


def _logins(sent: restore.Plan, policies: access_risks.Policies) -> dict[str, tuple[str, ...]]:
    """Only a client that may read a topic can move its groups."""
    topics = sorted({item.topic for item in (*(sent.positions or ()), *sent.dated)})
    readers = {topic: access_risks.readers(policies[topic]) for topic in topics}
    return {topic: names for topic, names in readers.items() if names is not None}


def _state(source: sources.Source) -> tuple[str, str] | None:
    if source.archive is not None or source.kind != "directory":
        return None
    try:
        with LogDirectory.at(path := os.path.realpath(source.name)) as evidence:
            return path, recovery_report.state_of(evidence)
    except LogDirectoryError as error:
        raise Failure.of(error) from None


def _is_in_use(source: sources.Source) -> bool:
    return source.archive is None and bool(is_path_in_use(source.name))


def _again(request: Request, expect: str | None) -> str:
    """The command for another recovery, which needs another name."""
    new_dir = cutover.Beside.unused(f"{request.beside.new_dir}-again").new_dir
    return cutover.recover_command(
        request.source, new_dir, fill_from=request.fill_from, config=request.config, expect=expect
    )


def _notes(report: Report, sent: restore.Plan) -> Iterator[str]:
    """The warnings of the salvage come first, because the screen shows only a few notes."""
    if report.about_manifest:
        yield (
            "the manifest is unreadable, so the list of topics comes from the files and the "
            "backups. Check that it is complete"
        )
    # The result says these things in other members.
    said = {*report.borrowed, *report.about_groups, *sent.lacks}
    yield from (text for text in reversed(report.notes) if text not in said)
    for item in report.partitions:
        name = f"{item.topic} partition {item.partition}"
        # Expired records are no loss, so an unused backup of them is worth no note.
        unfilled = (it for it in item.unfilled if item.lost or not it.endswith(MAY_HAVE_EXPIRED))
        yield from (f"{name}: {text}" for text in unfilled)
        yield from (f"{name}: {text}" for text in describe_repairs(item))
        for part in item.filled:
            yield f"{name}: {spanned('offset', part.first, part.last)} came from {part.origin}"
    if count := sum(item.from_journal for item in report.partitions):
        yield f"{counted(count, 'committed record')} came from the transaction journal"
    said.update(report.unknown)
    files = (item.doubtful_file for item in report.partitions if item.doubtful_file)
    counted_in = tuple(f"/{os.path.dirname(file)}" for file in files)
    yield from (text for text in sent.notes if not (text in said or text.endswith(counted_in)))


def _steps(
    request: Request,
    source: sources.Source,
    report: Report,
    sent: restore.Plan,
    logins: Mapping[str, tuple[str, ...]],
    in_use: bool,
) -> Iterator[Step]:
    if source.kind == "topic":
        yield Step("Do not replace a log directory with this one. It has only one topic.")
        return
    if in_use:
        text = (
            "Run the recovery again. A broker was using the source, so this was only a rehearsal."
        )
        yield from (cutover.STOP, Step(text, _again(request, request.expect)))
        return
    steps = cutover.list_steps(
        "BROKERS_LOG_DIR" if source.archive else source.name,
        request.beside,
        request.settings,
        _offsets(report, sent),
        config=request.config,
        older_release=bool(report.older_release),
    )
    # Only a finished recovery knows the logins.
    needed = f" These topics need a login: {safe_text(access_risks.about_logins(logins))}." * bool(
        logins
    )
    for step in steps:
        text = step.text + needed * step.owner
        # Without the replacement, a script would apply the new positions to the old log.
        if source.archive and step.command:
            text = text.replace(", for example:", ".") + EXAMPLE + step.command
            yield structs.replace(step, text=text, command=None)
        else:
            yield structs.replace(step, text=text)


def _offsets(report: Report, sent: restore.Plan) -> cutover.Offsets:
    exact, earlier = (
        sum(it.offset for it in found) for found in (sent.positions or (), sent.dated)
    )
    return cutover.Offsets(exact, earlier, report.dated_positions, report.outrun_topics)


def guesses(
    source: sources.Source, report: Report, names: Collection[str]
) -> Iterator[ExpectedTopic]:
    """What file names and a damaged manifest still show about the topics ``names``.

    A topic of which they show nothing is left out, so that it gets the broker's defaults.
    """
    if not names:
        return
    try:
        with LogDirectory.at(source.files()) as evidence:
            topics = expectations_of(evidence, [], with_groups=False).topics
    except LogDirectoryError as error:
        raise Failure.of(error) from None
    shown = {item.topic: item for item in topics}
    counts = {item.topic: item.partition + 1 for item in report.partitions}
    with_snapshots = {item.topic for item in report.partitions if item.snapshots}
    for name in sorted(names):
        found = shown.get(name, ExpectedTopic(name, 1))
        found = structs.replace(
            found,
            partitions=max(found.partitions, counts.get(name, 1)),
            event_sourcing=found.event_sourcing or name in with_snapshots,
        )
        if found != ExpectedTopic(name, found.partitions):
            yield found
