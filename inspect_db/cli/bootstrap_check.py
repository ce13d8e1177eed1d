"""``inspect-db bootstrap-check``: do steps 7 and 8 of the runbook on the running broker.

The check creates a topic and a group for a test commit, and deletes both at the end. It never
commits an offset for an existing group, because a committed offset cannot be lowered again.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

from __future__ import annotations

# Importing asyncio and urllib would delay the help, so only the functions that need them do it.
import json
import re
import uuid
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import click

from cursus.cli.target import Target, target_options
from inspect_db.cli.options import PATH
from inspect_db.cli.output import say, write_json, write_rows
from inspect_db.failure import Failure

if TYPE_CHECKING:
    from cursus.client import Client
    from cursus.formats.expectations import Expectations
    from cursus.formats.topic_manifest import TopicDefinition

Result = Literal["ok", "failed", "not checked"]
#: The exit code for each result of a check.
_EXIT: Final[Mapping[Result, int]] = {"ok": 0, "failed": 1, "not checked": 3}
_HTTP_SECONDS: Final = 5.0
_RECORDS: Final = 3
_READY: Final = "cursus_consumer_metadata_recovery_ready"
_CORRUPT: Final = "cursus_consumer_metadata_corrupt_records"


class Checks:
    """The results of the checks, in the order in which they were done."""

    def __init__(self) -> None:
        self.found: list[tuple[str, Result, str]] = []

    def add(self, name: str, problems: Iterable[str], detail: str = "") -> None:
        """Add a check, which succeeds if there are no ``problems``."""
        told = "; ".join(problems)
        self.found.append((name, "failed" if told else "ok", told or detail))

    def skip(self, name: str, why: str) -> None:
        """Add a check that could not be done."""
        self.found.append((name, "not checked", why))

    @property
    def status(self) -> int:
        """The exit code."""
        results = {result for _, result, _ in self.found}
        if "failed" in results:
            return _EXIT["failed"]
        return _EXIT["not checked" if "not checked" in results else "ok"]


def _get(url: str) -> tuple[int, str]:
    """The HTTP status and the text of a page. Raises ``OSError`` if the server does not answer."""
    from http.client import HTTPException
    from urllib.error import HTTPError, URLError
    from urllib.parse import urlsplit
    from urllib.request import ProxyHandler, build_opener

    if not url.startswith(("http://", "https://")):
        raise OSError("the address must begin with http:// or https://")
    try:
        # Through http_proxy, a local address would mean the machine of the proxy.
        local = re.fullmatch(r"localhost|127(\.\d+){3}|::1", urlsplit(url).hostname or "")
        opener = build_opener(ProxyHandler({} if local else None))
        with opener.open(url, timeout=_HTTP_SECONDS) as answer:
            return answer.status, answer.read().decode("utf-8", "replace")
    except HTTPError as error:
        return error.code, error.read().decode("utf-8", "replace")
    except URLError as error:
        raise OSError(str(error.reason)) from error
    except (HTTPException, ValueError) as error:
        raise OSError(f"no page of a web server: {error}") from error


def check_ready(checks: Checks, url: str) -> None:
    """Check that ``/ready`` returns the HTTP status 200."""
    try:
        status, text = _get(url)
    except OSError as error:
        checks.add("ready", [f"{url}: {error}"])
        return
    checks.add("ready", [f"{url} answers {status}: {text.strip()}"] if status != 200 else [], url)


def check_recovery(checks: Checks, url: str) -> None:
    """Check the metrics of the broker for errors in its last startup."""
    try:
        status, text = _get(url)
    except OSError as error:
        checks.skip("recovery errors", f"{url}: {error}; metrics may be off")
        return
    values = dict(re.findall(r"^(\w+)(?:\{[^}]*\})? (\S+)$", text, re.MULTILINE))
    if status != 200 or not {_READY, _CORRUPT} <= values.keys():
        checks.skip("recovery errors", f"{url} has no recovery metrics")
        return
    problems = [f"{_READY} is not 1"] if float(values[_READY]) != 1 else []
    if float(values[_CORRUPT]):
        problems.append(f"{_CORRUPT} is {values[_CORRUPT]}")
    checks.add("recovery errors", problems, "none")


async def check_definitions(checks: Checks, client: Client, expected: Expectations) -> None:
    """Check that all expected topics and groups exist, and that no group has committed offsets.

    There must be no other topics that the client may read.
    """
    from dataclasses import asdict

    from cursus import layout

    problems = []
    found = await _definitions(client, (item.topic for item in expected.topics))
    others = set(found) - {layout.INTERNAL_TOPIC}
    for item in expected.topics:
        others.discard(item.topic)
        if item.topic not in found:
            problems.append(f"{item.topic} is missing")
            continue
        settings = asdict(found[item.topic]) | asdict(found[item.topic].policy)
        for field, wanted in item.definition().items():
            if settings[field] != wanted:
                problems.append(f"{item.topic}: {field} is {settings[field]}, not {wanted}")
    problems += [f"{name} was not expected" for name in sorted(others)]
    checks.add("topics", problems, f"{len(expected.topics)} as expected")
    await _check_groups(checks, client, expected, found.keys() - {layout.INTERNAL_TOPIC})


async def _definitions(client: Client, also: Iterable[str]) -> dict[str, TopicDefinition]:
    """The topics that the client may read, and the existing ones in ``also``."""
    from cursus.client import NotFound

    found = {}
    for name in {*await client.topics(), *also}:
        with suppress(NotFound):
            found[name] = (await client.describe(name)).definition
    return found


async def _check_groups(
    checks: Checks, client: Client, expected: Expectations, topics: Collection[str]
) -> None:
    from cursus.client import PermissionDenied
    from cursus.formats.topic_pattern import topic_matches

    problems, hidden = [], {}
    existing = await client.groups()
    for group in expected.groups:
        name = group.group
        if name not in existing:
            problems.append(f"group {name} is missing")
            continue
        status = await client.group(name)
        if status.topic_name != group.topic:
            problems.append(f"group {name} reads {status.topic_name}, not {group.topic}")
        for topic in sorted(item for item in topics if topic_matches(status.topic_name, item)):
            try:
                for partition in range(status.partition_count):
                    if offset := await client.committed(name, topic, partition):
                        where = f"partition {partition} is at offset {offset} in {topic}"
                        problems.append(f"group {name} {where}")
            except PermissionDenied:
                hidden[name] = topic
    checks.add("groups", problems, f"{len(expected.groups) - len(hidden)} without offsets")
    for name, topic in hidden.items():
        checks.skip(f"offsets of {name}", f"this client may not read {topic}")


async def commit_and_restart(
    checks: Checks, client: Client, seconds: float, topics: Collection[str] = ()
) -> None:
    """Check that a restart changes neither a test commit nor the definitions of topics.

    ``topics`` are compared even if the client may not read them.
    """
    from cursus.client import Consumer, Producer

    name = f"bootstrap-check-{uuid.uuid4()}"
    made = await client.create_topic(name, 2, retention_hours=1)
    try:
        async with Producer(client) as producer:
            for number in range(_RECORDS):
                await producer.put(name, str(number), partition=0)
        async with Consumer(client, name, group=name, commit=None) as consumer:
            for _ in range(_RECORDS):
                await consumer.get(client.timeout)
            await consumer.commit()
        before = await _definitions(client, topics)
        checks.add("test commit", [], f"offset {_RECORDS}")
        if not await restarted(client, seconds):
            checks.skip("restart", f"the broker was not restarted within {seconds:g} s")
            return
        offset = await client.committed(name, name, 0)
        problems = [f"the offset is {offset}, not {_RECORDS}"] if offset != _RECORDS else []
        problems += await _changed(client, before)
        checks.add("restart", problems, "the exact offset and all policies are restored")
    finally:
        await client.delete_topic(made.topic, missing_ok=True)


async def _changed(client: Client, before: Mapping[str, TopicDefinition]) -> list[str]:
    after = await _definitions(client, before)
    return [f"{topic} has changed" for topic in before if after.get(topic) != before[topic]]


async def restarted(client: Client, seconds: float) -> bool:
    """Ask the operator to restart the broker. Return whether it was restarted in time."""
    import asyncio

    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    link = await client.connect(deadline)
    say(f"restart the broker within {seconds:g} s, for example: systemctl restart cursus")
    done, _ = await asyncio.wait([link.closed], timeout=seconds)
    if not done:
        link.abort()
        return False
    await client.topics(timeout=max(deadline - loop.time(), 1.0))
    return True


async def _run(
    target: Target, health: str, metrics: str, expected: Expectations, seconds: float
) -> Checks:
    import asyncio

    checks = Checks()
    await asyncio.to_thread(check_ready, checks, health)
    await asyncio.to_thread(check_recovery, checks, metrics)
    async with target.client() as client:
        await check_definitions(checks, client, expected)
        if checks.status != _EXIT["failed"]:
            await commit_and_restart(checks, client, seconds, [t.topic for t in expected.topics])
            await asyncio.to_thread(check_ready, checks, health)
    return checks


@click.command("bootstrap-check")
@target_options
@click.option("--health", metavar="URL", help="URL of /ready. Default: port 9080 of the broker.")
@click.option("--metrics", metavar="URL", help="URL of /metrics. Default: port 9100 of the broker.")
@click.option(
    "--expect", required=True, metavar="FILE", type=PATH, help="File that `bootstrap-plan` wrote."
)
@click.option(
    "--report", metavar="FILE", type=PATH, help="Also write the results as JSON to this file."
)
@click.option("--wait", default=600.0, show_default=True, help="Seconds to wait for the restart.")
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
def command(
    target: Target,
    health: str | None,
    metrics: str | None,
    expect: str,
    report: str | None,
    wait: float,
    as_json: bool,
) -> int:
    """Check a new broker, and check that a committed offset survives a restart.

    The exit code is 0 if all checks succeeded, 1 if a check failed, and 3 if a check was not
    possible.

    \b
    Example:
      inspect-db bootstrap-check --broker localhost:9000 --expect expected.json
    """
    import asyncio

    from cursus.client import CursusError
    from cursus.client.address import parse_address
    from cursus.formats.expectations import decode
    from cursus.user_files import read_limited

    try:
        host = parse_address(target.broker)[0]
        expected = decode(read_limited(expect))
    except (ValueError, OSError) as error:
        raise Failure(str(error)) from error
    shown = f"[{host}]" if ":" in host else host
    try:
        checks = asyncio.run(
            _run(
                target,
                health or f"http://{shown}:9080/ready",
                metrics or f"http://{shown}:9100/metrics",
                expected,
                wait,
            )
        )
    except CursusError as error:
        raise Failure(str(error)) from error
    found = [
        {"check": name, "result": result, "detail": detail} for name, result, detail in checks.found
    ]
    if report is not None:
        Path(report).write_text(json.dumps(found, indent=2) + "\n", "utf-8")
    if as_json:
        write_json(found)
    else:
        write_rows(["check", "result", "detail"], checks.found, "wide")
    return checks.status
