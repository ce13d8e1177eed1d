"""Help a user who has mistyped the name of a topic or group.

Suggestions come only from the lists that the broker gives this client, so they reveal no other
name. If a list is not available, the message has no suggestion.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from cursus.cli.output import print_message
from cursus.console.suggestions import suggest_name
from cursus.formats.topic_pattern import is_pattern
lazy from cursus.client import Client, Consumer, CursusError

#: For an error code, the kind of the name that may be mistyped, and the field that has this name.
_NAME_FIELDS: Final = {
    "topic_not_found": ("topic", "topic"),
    "topic_not_assigned_to_group": ("topic", "actual"),
    "group_not_found": ("group", "group"),
}
#: A message waits at most this long for a list of names.
_TIMEOUT_SECONDS: Final = 2.0


async def add_suggestion(client: Client, error: CursusError) -> None:
    """If an error is about an unknown topic or group, add a similar name to its message."""
    kind, field = _NAME_FIELDS.get(error.code, ("", ""))
    # One similar name would mislead a user who has asked for all topics of a pattern.
    if (name := error.fields.get(field)) and not (kind == "topic" and is_pattern(name)):
        error.message += suggest_name(name, await _try_to_list(client, kind) or ())


@asynccontextmanager
async def open_consumer(consumer: Consumer) -> AsyncIterator[None]:
    """Like ``async with consumer``, but say on stderr if joining has created the group."""
    client, group = consumer.client, consumer.group
    old_groups = await _try_to_list(client, "group") if group else None
    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(consumer)
        finally:  # a consumer can fail after it has joined
            if group and old_groups is not None and not _is_listed(group, old_groups):
                await _report_if_created(client, group, old_groups)
        yield


async def _report_if_created(client: Client, group: str, old_groups: Sequence[str]) -> None:
    if _is_listed(group, await _try_to_list(client, "group") or ()):
        print_message(
            f"Created group {group}, which stays until its topic is deleted or truncated"
            + (suggest_name(group, old_groups) or ".")
        )


def _is_listed(group: str, names: Sequence[str]) -> bool:
    # The broker separates the names with commas, so a name with a comma arrives in parts.
    return f",{group}," in f",{','.join(names)},"


async def _try_to_list(client: Client, kind: str) -> Sequence[str] | None:
    """Return the names of the topics or groups, or ``None`` if the broker does not list them."""
    list_names = client.topics if kind == "topic" else client.groups
    try:
        return await list_names(timeout=min(client.timeout, _TIMEOUT_SECONDS))
    except CursusError:
        return None
