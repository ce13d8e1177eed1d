"""Look up consumer groups, and the topics that they read."""

from collections.abc import Iterable, Sequence

from cursus.formats.topic_pattern import is_pattern, topic_matches
lazy from cursus.client import Client, CursusError, GroupStatus, NotFound
lazy from cursus.client.network import responses
lazy from cursus.client.network.requests import run_pipelined
lazy from cursus.layout import INTERNAL_TOPIC
lazy from cursus.wire.frame import Command


async def fetch_group(client: Client, name: str) -> GroupStatus:
    """Like ``Client.group``, but its ``NotFound`` has the name as a field, for a suggestion."""
    try:
        return await client.group(name)
    except NotFound as error:
        error.fields = {**error.fields, "group": name}
        raise


async def fetch_groups(client: Client, names: Sequence[str]) -> list[GroupStatus]:
    """Return the status of each listed group, unless it has been deleted in the meantime."""

    async def fetch(name: str) -> GroupStatus | None:
        try:  # Client.group would list all groups again
            response = await client.ask(Command.GROUP_STATUS, {"group": name})
        except CursusError as error:
            if error.code != "group_status_failed":
                raise
            return None
        return responses.parse_group_status(response)

    return [status for status in await run_pipelined(fetch, names) if status is not None]


async def list_matching_topics(client: Client, pattern: str) -> list[str]:
    """Return the topics of a group. For a pattern, only those that the client may read."""
    return select_topics(pattern, await client.topics()) if is_pattern(pattern) else [pattern]


def select_topics(pattern: str, topics: Iterable[str]) -> list[str]:
    """Return those of the topics that a group on this pattern reads."""
    return [name for name in topics if name != INTERNAL_TOPIC and topic_matches(pattern, name)]
