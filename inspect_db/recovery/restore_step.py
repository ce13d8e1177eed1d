"""Restore a salvage into the private broker, check the broker, and restart it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import msgspec

from cursus import restore
from cursus.client import Client, CursusError
from cursus.console.progress import stage, tick
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.host.threads import call_in_thread
from cursus.restore.topics import accessible, admitting, settings_of
from inspect_db.failure import Failure
from inspect_db.recovery import checks
from inspect_db.recovery.private_broker import PrivateBroker

_LOOK_SECONDS: Final = 0.05


async def fill(
    broker: PrivateBroker,
    salvage: restore.Salvage,
    expected: Expectations | None,
) -> restore.Plan:
    """Return the finished plan, after the broker has stopped. Raises :class:`Failure`."""
    client = broker.client()
    work = asyncio.ensure_future(_fill(broker, client, salvage, expected))
    try:
        while not (work.done() or broker.failed):
            await asyncio.wait([work], timeout=_LOOK_SECONDS)
            tick()
        if broker.failed:
            raise broker.failure()
        return work.result()
    except restore.RestoreError as error:
        raise Failure("; ".join(error.args)) from error
    except CursusError as error:
        raise Failure(
            f"the private broker rejected a request: {error.message}. If a limit is the cause, "
            "--config gives it the limits of your broker"
        ) from error
    finally:
        # The folder will be removed, so the work need not tidy up on the broker.
        broker.kill()
        while not work.done():
            work.cancel()
            await asyncio.wait([work], timeout=_LOOK_SECONDS)
        if not work.cancelled():
            work.exception()
        await broker.close()
        await client.close()


async def _fill(
    broker: PrivateBroker,
    client: Client,
    salvage: restore.Salvage,
    expected: Expectations | None,
) -> restore.Plan:
    with _shown("checking the salvage", salvage, 1) as advance:
        await broker.start()
        plan = await restore.plan(client, salvage, expected=expected, progress=advance)
    # Access for this login, which nobody else has, is not worth a note.
    plan.notes = [text for text in plan.notes if broker.principal not in text]
    final = [topic.wanted for topic in plan.topics]
    for topic in plan.topics:
        topic.wanted = admitting(topic.wanted, broker.principal)
    with _shown("restoring", salvage, 2) as advance:
        await restore.execute(client, plan, advance)
    with stage("checking the new broker"), broker.prepared():
        await _check(broker, client, plan, final)
        await client.close()
        await broker.stop()
    return plan


async def _check(
    broker: PrivateBroker, client: Client, plan: restore.Plan, final: list[TopicDefinition]
) -> None:
    """Check while the client has access, and give the topics their ``final`` definitions."""
    found = checks.Checks()
    groups = tuple(ExpectedGroup(item.group, item.topic) for item in plan.groups)
    meanwhile = Expectations(expected_topics(topic.wanted for topic in plan.topics), groups)
    await checks.check_definitions(found, client, meanwhile)
    for topic, definition in zip(plan.topics, final, strict=True):
        if topic.wanted != definition:
            async with accessible(client, definition):
                topic.wanted = definition

    async def check_pages() -> None:
        ready, metrics = broker.pages()
        await call_in_thread(checks.check_ready, found, ready, client.timeout)
        await call_in_thread(checks.check_recovery, found, metrics, client.timeout)

    async def restart() -> None:
        await broker.stop()
        await broker.start()

    await check_pages()
    await checks.commit_and_restart(found, client, restart, [item.name for item in final])
    await check_pages()
    for name, result, detail in found.found:
        if result != "ok":
            raise Failure(broker.without_token(f'the check "{name}" did not pass: {detail}'))


def expected_topics(definitions: Iterable[TopicDefinition]) -> tuple[ExpectedTopic, ...]:
    """Definitions as a file of expectations has them."""
    known = ExpectedTopic.__struct_fields__
    every = ({"topic": item.name, **settings_of(item)} for item in definitions)
    return tuple(
        msgspec.convert({key: item[key] for key in known if key in item}, ExpectedTopic)
        for item in every
    )


@contextmanager
def _shown(activity: str, salvage: restore.Salvage, passes: int) -> Iterator[restore.Progress]:
    """A stage that handles each record ``passes`` times. Stages count bytes, a restore lines."""
    files = [file for log in salvage.logs for file in (log.file, log.snapshot_file) if file.count]
    size = sum(file.path.stat().st_size for file in files)
    lines = sum(
        passes * (log.file.count or 0) + (log.snapshot_file.count or 0) for log in salvage.logs
    )
    done = 0

    def advance(_stage: str, count: int) -> None:
        nonlocal done
        done += count
        tick()

    with stage(activity, size, lambda: size * done // max(lines, 1)):
        yield advance
