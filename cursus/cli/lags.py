"""Compute and print the lag of one consumer group, or of all groups.

There is one row for each partition. The lag counts the offsets that are still in the log and not
lost, and ``record_lag`` also leaves out those of transaction markers. Partitions that the group
lacks, as one on a pattern can, have rows with ``"assignable": False``.

All committed offsets are read before the ends of the logs, so that no lag is negative. If a
committed offset is still beyond the end of its log, there is a warning, and the lag is ``None``.
"""

import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import cache, partial
from typing import Any, Final

from cursus.cli.group_status import fetch_group, fetch_groups, select_topics
from cursus.cli.output import confirm_on_terminal, print_message, print_result
from cursus.cli.record_counts import count_records
from cursus.console.name_lists import MAX_NAMES, join_first
from cursus.console.terminal import format_quantity
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.topic_pattern import is_pattern
from cursus.host.tasks import start_task
lazy from cursus.client import Client, GroupStatus, NotFound, PermissionDenied
lazy from cursus.client.consumer.warnings import (
    offset_beyond_end_warning,
    unread_partitions_warning,
)
lazy from cursus.client.network.requests import run_pipelined

type _Row = dict[str, Any]
#: The committed offsets of a group: for each topic, one offset for each partition.
type _Commits = Mapping[str, Sequence[int]]
_TOPIC_GONE: Final = "the topic was deleted or truncated"


def _share_results[Result](
    call: Callable[..., Coroutine[Any, Any, Result]],
) -> Callable[..., Awaitable[Result]]:
    """Let all calls with the same arguments share one request, even if they run concurrently."""
    return cache(lambda *arguments: start_task(call(*arguments)))


class _LagReader:
    """Reads the lags of groups, and asks only once for what several groups need."""

    def __init__(self, client: Client, warn: Callable[[str], None]) -> None:
        self._client = client
        self._warn = warn
        self._list_topics = _share_results(client.topics)
        self._fetch_logs = _share_results(client.offsets)
        self._count_records = _share_results(partial(count_records, client))

    async def fetch_commits(self, status: GroupStatus) -> _Commits:
        """Return the offsets of a group. Call this for all groups before :meth:`fetch_rows`."""
        topics = [status.topic_name]
        if is_pattern(status.topic_name):
            topics = select_topics(status.topic_name, await self._list_topics())
        committed = partial(self._client.committed, status.group_name)
        partitions = range(status.partition_count)
        return {topic: [await committed(topic, n) for n in partitions] for topic in topics}

    async def fetch_rows(self, status: GroupStatus, commits: _Commits) -> list[_Row]:
        """Return the rows of a group."""
        return [
            row
            for topic, committed in commits.items()
            for row in await self._fetch_topic_rows(status, topic, committed)
        ]

    async def _fetch_topic_rows(
        self, status: GroupStatus, topic: str, committed: Sequence[int]
    ) -> list[_Row]:
        name = status.group_name
        owners = {n: member.member_id for member in status.members for n in member.assignments}
        logs = await self._fetch_logs(topic)
        if len(logs) > status.partition_count:
            self._warn(unread_partitions_warning(status, topic, len(logs)))
        rows = []
        for log in logs:
            assignable = log.partition < status.partition_count
            offset = committed[log.partition] if assignable else 0
            is_beyond_end = offset > log.latest
            if is_beyond_end:
                self._warn(
                    offset_beyond_end_warning(topic, log.partition, offset, log.latest, name)
                )
            elif 0 < offset < log.earliest:
                self._warn(
                    f"retention has deleted offsets {offset} to {log.earliest - 1} of "
                    f"{topic} partition {log.partition} before group {name} committed them"
                )
            lag = None if is_beyond_end else log.latest - max(offset, log.earliest)
            record_lag = lag
            if lag:
                record_lag, lost = await self._count_records(
                    topic, log.partition, offset, log.latest
                )
                lag -= lost
            rows.append(
                {
                    "topic": topic,
                    "partition": log.partition,
                    "offset": offset,
                    # The protocol returns 0 if no offset was committed (docs/spec/wire-v2.md,
                    # section 8.4).
                    "committed": "yes" if offset else "unknown",
                    "end": log.latest,
                    "lag": lag,
                    "member": owners.get(log.partition),
                    "assignable": assignable,
                    "record_lag": record_lag,
                }
            )
        return rows


async def fetch_lags(client: Client, name: str) -> list[_Row]:
    """Return the rows of one group, and print the warnings about them."""
    status = await fetch_group(client, name)
    reader = _LagReader(client, warn=lambda text: print_message(f"warning: {text}"))
    return await reader.fetch_rows(status, await reader.fetch_commits(status))


class AllLags:
    """The lags of all groups, and the reasons why some groups have no rows."""

    def __init__(self) -> None:
        #: Each row begins with its group, and ends with ``group_lag``, the sum of its known lags.
        self.rows: list[_Row] = []
        #: False if a group that still exists has a lag that could not be read.
        self.is_complete = True
        self._warnings: list[str] = []
        self._omitted_by_reason: dict[str, list[str]] = {}

    async def fetch(self, client: Client, names: Sequence[str]) -> None:
        """Read the lags of these groups."""
        reader = _LagReader(client, warn=self._warnings.append)
        statuses = await fetch_groups(client, names)
        if missing := set(names) - {status.group_name for status in statuses}:
            await self._omit_missing(client, missing)
        commits = await self._call_for_each(statuses, reader.fetch_commits)
        rows = await self._call_for_each(
            list(commits), lambda status: reader.fetch_rows(status, commits[status])
        )
        for status, group_rows in rows.items():
            if not group_rows:
                self._omit(status.group_name, "the pattern matches no readable topic")
            lags = [row["lag"] for row in group_rows if row["lag"] is not None]
            total = sum(lags) if lags else None
            self.rows += [
                {"group": status.group_name, **row, "group_lag": total} for row in group_rows
            ]
        self.rows.sort(key=lambda row: (_rank(row["group_lag"]), row["group"], _rank(row["lag"])))

    async def _call_for_each[Result](
        self, statuses: Sequence[GroupStatus], call: Callable[[GroupStatus], Awaitable[Result]]
    ) -> dict[GroupStatus, Result]:
        """Return the result for each group, and omit the groups that are gone or forbidden."""
        results = {}

        async def try_call(status: GroupStatus) -> None:
            try:
                results[status] = await call(status)
            except NotFound:
                self._omit(status.group_name, _TOPIC_GONE)
            except PermissionDenied:
                self._omit(status.group_name, "this client may not read the topic")
                self.is_complete = False

        await run_pipelined(try_call, statuses)
        return {status: results[status] for status in statuses if status in results}

    async def _omit_missing(self, client: Client, names: set[str]) -> None:
        """Omit names that the broker has listed, but for which it has found no group."""
        still_listed = names.intersection(await client.groups())
        for name in names - still_listed:
            self._omit(name, _TOPIC_GONE)
        for name in still_listed:
            self._omit(name, "a name with a comma falls apart in the broker's list")
            self.is_complete = False

    def _omit(self, group: str, reason: str) -> None:
        self._omitted_by_reason.setdefault(reason, []).append(group)

    def print_warnings(self) -> None:
        """Print the first few warnings, and say which groups have no rows."""
        for text in sorted(self._warnings)[:MAX_NAMES]:
            print_message(f"warning: {text}")
        if (more := len(self._warnings) - MAX_NAMES) > 0:
            print_message(
                f"warning: {format_quantity(more, 'more warning')} not shown; "
                "`cursus offset get GROUP` prints all warnings about a group"
            )
        for reason, groups in self._omitted_by_reason.items():
            print_message(
                f"warning: no lag is shown for {format_quantity(len(groups), 'group')} "
                f"({join_first(sorted(groups))}), because {reason}"
            )


def _rank(lag: int | None) -> int:
    """Return a sort key that puts the largest lag first, and an unknown lag last."""
    return 1 if lag is None else -lag


def show_lags(rows: list[_Row]) -> None:
    """Print the lags as a table. An offset of 0 can mean that the group has never committed."""
    default_rows = [row for row in rows if row.get("group") == DEFAULT_GROUP]
    is_unused = default_rows and not any(row["offset"] or row["member"] for row in default_rows)
    # Scripts rely on the order by lag.
    if is_unused and sys.stdout.isatty():
        rows = sorted(rows, key=lambda row: row.get("group") == DEFAULT_GROUP)
    shown = [{**row, "offset": row["offset"] or "0 or none"} for row in rows]
    for row in shown:
        del row["committed"]
        if not row.pop("assignable"):
            row["offset"] = "never read"
    print_result(shown, as_json=False)
    if is_unused:
        confirm_on_terminal(
            f"The broker has registered {DEFAULT_GROUP} by itself. "
            "Ignore its lag unless a consumer uses it."
        )
