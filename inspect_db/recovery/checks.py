"""Check a running broker after a restore: readiness, topics, groups, a commit and a restart.

``inspect-db bootstrap-check`` and ``inspect-db recover`` run these checks, which are steps 7 and 8
of the runbook.

``bootstrap-check`` creates a topic and a group for a test commit, and deletes both at the end. It
never commits an offset for an existing group, because a committed offset cannot be lowered again.
A recovery makes no test commit. It compares its own commits with the files after the restart.

The *runbook* is the manual procedure for moving data to a new, empty broker. ``Expectations`` are
the topics and groups that this broker should have, as ``expected.json`` lists them.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

# Importing the client and urllib would delay the help, so only the functions that need them do it.
import re
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, Literal
lazy from dataclasses import asdict
lazy from http.client import HTTPException
lazy from urllib.error import HTTPError, URLError
lazy from urllib.parse import urlsplit
lazy from urllib.request import ProxyHandler, build_opener

lazy from cursus import layout
lazy from cursus.client import Client, Consumer, NotFound, PermissionDenied, Producer
lazy from cursus.formats.metadata.manifest import TopicDefinition
lazy from cursus.formats.recovery.expectations import Expectations
lazy from cursus.formats.topic_pattern import topic_matches

CheckOutcome = Literal["ok", "failed", "not checked"]
#: Restarts the broker. Returns ``None``, or the reason why it was not restarted.
Restart = Callable[[], Awaitable[str | None]]
#: The exit code for each result of a check.
_EXIT: Final[Mapping[CheckOutcome, int]] = {"ok": 0, "failed": 1, "not checked": 3}
_HTTP_SECONDS: Final = 5.0
_RECORDS: Final = 3
_READY: Final = "cursus_consumer_metadata_recovery_ready"
_CORRUPT: Final = "cursus_consumer_metadata_corrupt_records"


class Checks:
    """The results of the checks, in the order in which they were done."""

    def __init__(self) -> None:
        #: The name, outcome and detail of each check.
        self.results: list[tuple[str, CheckOutcome, str]] = []

    def add(self, name: str, problems: Iterable[str], detail: str = "") -> None:
        """Add a check, which succeeds if there are no ``problems``."""
        failures = "; ".join(problems)
        self.results.append((name, "failed" if failures else "ok", failures or detail))

    def skip(self, name: str, why: str) -> None:
        """Add a check that could not be done."""
        self.results.append((name, "not checked", why))

    @property
    def failed(self) -> list[str]:
        """The name and the detail of each check that has failed."""
        return [f"{name}: {detail}" for name, result, detail in self.results if result == "failed"]

    @property
    def exit_code(self) -> int:
        """The exit code."""
        results = {result for _, result, _ in self.results}
        if "failed" in results:
            return _EXIT["failed"]
        return _EXIT["not checked" if "not checked" in results else "ok"]


def _fetch_page(url: str, seconds: float) -> tuple[int, str]:
    """The HTTP status and the text of a page. Raises ``OSError`` if the server does not answer."""
    if not url.startswith(("http://", "https://")):
        raise OSError("the address must begin with http:// or https://")
    try:
        # Through http_proxy, a local address would mean the machine of the proxy.
        local = re.fullmatch(r"localhost|127(\.\d+){3}|::1", urlsplit(url).hostname or "")
        opener = build_opener(ProxyHandler({} if local else None))
        with opener.open(url, timeout=seconds) as response:
            return response.status, response.read().decode("utf-8", "replace")
    except HTTPError as error:
        return error.code, error.read().decode("utf-8", "replace")
    except URLError as error:
        raise OSError(str(error.reason)) from error
    except (HTTPException, ValueError) as error:
        raise OSError(f"no page of a web server: {error}") from error


def check_ready(checks: Checks, url: str, seconds: float = _HTTP_SECONDS) -> None:
    """Check that ``/ready`` returns the HTTP status 200."""
    try:
        status, text = _fetch_page(url, seconds)
    except OSError as error:
        checks.add("ready", [f"{url}: {error}"])
        return
    checks.add("ready", [f"{url} answers {status}: {text.strip()}"] if status != 200 else [], url)


def check_recovery(checks: Checks, url: str, seconds: float = _HTTP_SECONDS) -> None:
    """Check the metrics of the broker for errors in its last startup."""
    try:
        status, text = _fetch_page(url, seconds)
    except OSError as error:
        checks.skip("recovery errors", f"{url}: {error}; metrics may be off")
        return
    # Each line of the Prometheus format is ``name{labels} value``. The labels are ignored.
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
    problems = []
    definitions = await _fetch_definitions(client, (item.topic for item in expected.topics))
    others = set(definitions) - {layout.INTERNAL_TOPIC}
    for item in expected.topics:
        others.discard(item.topic)
        if item.topic not in definitions:
            problems.append(f"{item.topic} is missing")
            continue
        settings = asdict(definitions[item.topic]) | asdict(definitions[item.topic].policy)
        for field, wanted in item.definition().items():
            if settings[field] != wanted:
                problems.append(f"{item.topic}: {field} is {settings[field]}, not {wanted}")
    problems += [f"{name} was not expected" for name in sorted(others)]
    checks.add("topics", problems, f"{len(expected.topics)} as expected")
    await _check_groups(checks, client, expected, definitions.keys() - {layout.INTERNAL_TOPIC})


async def _fetch_definitions(
    client: Client, extra_names: Iterable[str]
) -> dict[str, TopicDefinition]:
    """The topics that the client may read, and the existing ones in ``extra_names``."""
    definitions = {}
    for name in {*await client.topics(), *extra_names}:
        with suppress(NotFound):
            definitions[name] = (await client.describe(name)).definition
    return definitions


async def _check_groups(
    checks: Checks, client: Client, expected: Expectations, topics: Collection[str]
) -> None:
    problems = []
    unreadable_topics = {}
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
                unreadable_topics[name] = topic
    checks.add(
        "groups", problems, f"{len(expected.groups) - len(unreadable_topics)} without offsets"
    )
    for name, topic in unreadable_topics.items():
        checks.skip(f"offsets of {name}", f"this client may not read {topic}")


async def commit_and_restart(
    checks: Checks, client: Client, restart: Restart, topics: Collection[str] = ()
) -> None:
    """Check that a restart changes neither a test commit nor the definitions of topics.

    ``topics`` are compared even if the client may not read them.
    """
    name = f"bootstrap-check-{uuid.uuid4()}"
    created = await client.create_topic(name, 2, retention_hours=1)
    try:
        async with Producer(client) as producer:
            for number in range(_RECORDS):
                await producer.put(name, str(number), partition=0)
        async with Consumer(client, name, group=name, commit=None) as consumer:
            for _ in range(_RECORDS):
                await consumer.get(client.timeout)
            await consumer.commit()
        before = await _fetch_definitions(client, topics)
        checks.add("test commit", [], f"offset {_RECORDS}")
        if why_not := await restart():
            checks.skip("restart", why_not)
            return
        offset = await client.committed(name, name, 0)
        problems = [f"the offset is {offset}, not {_RECORDS}"] if offset != _RECORDS else []
        problems += await _list_changed_topics(client, before)
        checks.add("restart", problems, "the exact offset and all policies are restored")
    finally:
        await client.delete_topic(created.topic, missing_ok=True)


async def check_restart(
    checks: Checks, client: Client, restart: Restart, topics: Collection[str]
) -> None:
    """Check that a restart changes no definition, and leave no test group in the history."""
    before = await _fetch_definitions(client, topics)
    await restart()
    checks.add("restart", await _list_changed_topics(client, before))


async def _list_changed_topics(client: Client, before: Mapping[str, TopicDefinition]) -> list[str]:
    after = await _fetch_definitions(client, before)
    return [f"{topic} has changed" for topic in before if after.get(topic) != before[topic]]
