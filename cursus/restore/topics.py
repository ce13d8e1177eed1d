"""The settings of a restored topic, and access to it for the restoring client."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from typing import Any, Final

from cursus.client import Client, CursusError, Description, NotAccepted, NotFound
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.restore.source import RestoreError

_EVERYONE: Final = "*"


def settings_of(definition: TopicDefinition) -> dict[str, Any]:
    """The arguments of ``create_topic`` for a definition."""
    found = asdict(definition)
    for name in ("name", "revision", "lifecycle_epoch"):
        del found[name]
    found |= found.pop("policy")
    return {name: value for name, value in found.items() if value is not None}


async def described(client: Client, topic: str) -> Description | None:
    """Describe a topic, or return ``None`` if it does not exist."""
    try:
        return await client.describe(topic)
    except NotFound:
        return None


def admitting(definition: TopicDefinition, principal: str) -> TopicDefinition:
    """The definition with the smallest change that lets ``principal`` read and write.

    An access list never admits a client without a login, so such a client needs an open topic.
    """
    policy = definition.policy
    if policy.auth_policy == "open":
        return definition
    if not principal:
        return replace(definition, policy=replace(policy, auth_policy="open"))
    lists = {
        "acl": (policy.read_acl, policy.write_acl),
        "deny_read": ((), (_EVERYONE,)),
        "deny_write": ((_EVERYONE,), ()),
    }
    read, write = (
        names if {principal, _EVERYONE}.intersection(names) else (*names, principal)
        for names in lists[policy.auth_policy]
    )
    policy = replace(policy, auth_policy="acl", read_acl=read, write_acl=write)
    return replace(definition, policy=policy)


async def _define(client: Client, definition: TopicDefinition) -> None:
    """Ask only for a real change, because the request needs the permission ``admin``."""
    found, wanted = await described(client, definition.name), settings_of(definition)
    if found is None or settings_of(found.definition) != wanted:
        await client.create_topic(definition.name, **wanted)


@asynccontextmanager
async def accessible(client: Client, definition: TopicDefinition) -> AsyncIterator[None]:
    """Give a topic this definition, but admit the client until the block ends."""
    meanwhile = admitting(definition, client.address.principal)
    try:
        try:
            await _define(client, meanwhile)
        except NotAccepted:  # after a cancellation, the broker may have changed the topic
            meanwhile = definition
            raise
        yield
    finally:
        try:
            if meanwhile != definition:
                await _define(client, definition)
        except CursusError as error:
            raise RestoreError(
                str(error), f"{definition.name} may still allow more access than its saved policy"
            ) from error
