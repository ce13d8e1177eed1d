"""Create the topics of a restore, and give the restoring client temporary access to them.

The saved policy of a topic may exclude this client, which must write the records and read them
back.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Final

from cursus.client import Client, CursusError, Description, NotAccepted, NotFound
from cursus.client.topics import define_topic
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.metadata.topic_changes import settings_of
from cursus.restore.source import RestoreError

_EVERYONE: Final = "*"


async def describe_if_exists(client: Client, topic: str) -> Description | None:
    """Describe a topic, or return ``None`` if it does not exist."""
    try:
        return await client.describe(topic)
    except NotFound:
        return None


def with_access_for(definition: TopicDefinition, principal: str) -> TopicDefinition:
    """Return the definition with the smallest change that lets ``principal`` read and write.

    An access list never admits a client without a login, so such a client needs an open topic.
    """
    policy = definition.policy
    if policy.auth_policy == "open":
        return definition
    if not principal:
        return replace(definition, policy=replace(policy, auth_policy="open"))
    # The read and write lists that are equivalent to each policy.
    acls_by_policy = {
        "acl": (policy.read_acl, policy.write_acl),
        "deny_read": ((), (_EVERYONE,)),
        "deny_write": ((_EVERYONE,), ()),
    }
    read, write = (
        names if {principal, _EVERYONE}.intersection(names) else (*names, principal)
        for names in acls_by_policy[policy.auth_policy]
    )
    policy = replace(policy, auth_policy="acl", read_acl=read, write_acl=write)
    return replace(definition, policy=policy)


async def _apply_definition(client: Client, definition: TopicDefinition) -> None:
    """Create or alter a topic only if it differs, because that needs the permission ``admin``."""
    description = await describe_if_exists(client, definition.name)
    wanted = settings_of(definition)
    if description is None or settings_of(description.definition) != wanted:
        await define_topic(client, definition.name, wanted, "create_or_alter", stored=True)


@asynccontextmanager
async def temporary_access(client: Client, definition: TopicDefinition) -> AsyncIterator[None]:
    """Give a topic this definition, but admit the client until the block ends."""
    temporary = with_access_for(definition, client.address.principal)
    try:
        try:
            await _apply_definition(client, temporary)
        except NotAccepted:
            # Nothing needs undoing. After any other error, the broker may have changed the topic.
            temporary = definition
            raise
        yield
    finally:
        try:
            if temporary != definition:
                await _apply_definition(client, definition)
        except CursusError as error:
            raise RestoreError(
                str(error), f"{definition.name} may still allow more access than its saved policy"
            ) from error
