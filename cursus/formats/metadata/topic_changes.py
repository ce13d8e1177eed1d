"""Describe the effects of a request to create a topic that its sender may not expect.

The client and the engine log these texts, and ``cursus topic`` prints those about settings.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any

from cursus.formats.metadata.access_risks import grants_more
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.layout import INTERNAL_TOPIC


def describe_changes(old: TopicDefinition | None, new: TopicDefinition) -> Iterator[str]:
    """Yield a warning if the topic existed as ``old``, and now has other settings."""
    if old is None:
        return
    before, after = ({"partitions": item.partitions, **asdict(item.policy)} for item in (old, new))
    changes = [
        f"{name} from {before[name]!r} to {value!r}"
        for name, value in after.items()
        if value != before[name]
    ]
    if changes:
        yield f'changed the existing topic "{new.name}": {", ".join(changes)}'


def describe_settings(
    old: TopicDefinition | None,
    new: TopicDefinition,
    given: Mapping[str, Any],
    acl_option: str = 'auth_policy="acl"',
) -> Iterator[str]:
    """Yield warnings if ``given`` settings are ignored, or admit more than they suggest."""
    policy = new.policy
    if new.name == INTERNAL_TOPIC:
        stored = asdict(new) | asdict(policy)
        for name, value in given.items():
            if value and value != stored.get(name):
                yield f"the broker ignores {name} for {new.name}, whose settings are fixed"
    if old and old.policy.auth_policy != policy.auth_policy and grants_more(policy, old.policy):
        yield (
            f'ACCESS WIDENS: with the policy {policy.auth_policy}, "{new.name}" admits readers or '
            f"writers that its earlier policy {old.policy.auth_policy} denied"
        )
    sets_access = any(given.get(name) for name in ("auth_policy", "read_acl", "write_acl"))
    if sets_access and (policy.read_acl or policy.write_acl) and policy.auth_policy != "acl":
        yield (
            f"the policy of {new.name} is {policy.auth_policy}, so the broker ignores its "
            f"read_acl and write_acl; to apply them, use {acl_option}"
        )
