"""The rules by which a request creates or alters a topic, beyond those of the manifest.

The broker applies them. The client applies them in its place if a broker lacks them, as upstream
Cursus does. ``given`` is a mapping with only those settings that the request has.

An access list has an effect only under the policy ``acl``, so no request may leave a list under
another policy. A *stored* definition can have such lists, because upstream Cursus accepts them. It
stays as it is until a request sets its policy or its lists.

Source: docs/spec/manifest.md, section 5.1; docs/spec/README.md, decisions 116 and 117.
"""

from collections.abc import Mapping
from dataclasses import asdict, fields
from typing import Any, Final, Literal

from cursus.catalogue.findings import FormatError
from cursus.formats.metadata.manifest import (
    Policy,
    TopicDefinition,
    normalize_cleanup_policy,
    normalize_policy,
    trim,
)
from cursus.layout import INTERNAL_TOPIC

#: What a request may do. ``create`` never changes a topic, and ``alter`` never creates one.
Intent = Literal["create", "alter", "create_or_alter"]

ACCESS_LISTS: Final = ("read_acl", "write_acl")
_FIXED_SETTINGS: Final = ("replication_factor", "idempotent", "event_sourcing")
_POLICY_SETTINGS: Final = tuple(it.name for it in fields(Policy))


def settings_of(definition: TopicDefinition) -> dict[str, Any]:
    """Return the settings of a definition, as ``define_topic`` takes them."""
    settings = {name: getattr(definition, name) for name in ("partitions", *_FIXED_SETTINGS)}
    settings |= {name: getattr(definition.policy, name) for name in _POLICY_SETTINGS}
    return {name: value for name, value in settings.items() if value is not None}


def imply_access_policy(
    current: TopicDefinition | None, given: Mapping[str, Any], intent: Intent
) -> Mapping[str, Any]:
    """Return ``given`` with the policy under which its access lists apply.

    Raises :class:`FormatError` if they cannot apply.
    """
    lists = [name for name in ACCESS_LISTS if given.get(name)]
    if not lists:
        if intent != "create_or_alter":  # in upstream's request, an empty list only clears one
            _refuse_ignored_empty_lists(current, given)
        return given
    if current is not None and current.name == INTERNAL_TOPIC:
        raise _access_error(f"{INTERNAL_TOPIC} has a fixed policy, which would ignore {lists[0]}")
    if "auth_policy" in given:
        if (policy := _given_policy(given)) != "acl":
            raise _access_error(
                f"the auth_policy {policy} would ignore {' and '.join(lists)}; "
                "use the auth_policy acl, or pass no access list"
            )
        return given
    if current is not None and current.policy.auth_policy == "acl":
        return given
    for other in ACCESS_LISTS:
        if other not in given:
            raise _access_error(
                f"{lists[0]} needs {other} too, because an empty list admits nobody; "
                f"name the principals of {other}, or * for every user who has logged in"
            )
    return {**given, "auth_policy": "acl"}


def _refuse_ignored_empty_lists(current: TopicDefinition | None, given: Mapping[str, Any]) -> None:
    """Empty lists can mean "nobody" or "no limit", or come from a variable that is not set."""
    lists = [name for name in ACCESS_LISTS if name in given]
    has_acl = current is not None and current.policy.auth_policy == "acl"
    if lists and not given.get("auth_policy") and not has_acl:
        raise _access_error(
            f"a topic without the auth_policy acl would ignore the empty {' and '.join(lists)}; "
            "name the principals, add the auth_policy acl to admit nobody, or pass no access list"
        )


def drop_unused_lists(
    current: TopicDefinition | None, given: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return ``given`` with empty access lists if it sets a policy that has no use for them.

    Raises :class:`FormatError` if lists that apply would give way to ``deny_read`` or
    ``deny_write``. Those sound stricter, but admit everyone to what they do not deny.
    """
    if current is None or "auth_policy" not in given or (policy := _given_policy(given)) == "acl":
        return given
    remaining = [
        name for name in ACCESS_LISTS if name not in given and getattr(current.policy, name)
    ]
    if remaining and current.policy.auth_policy == "acl" and policy != "open":
        allowed, denied = ("read", "write") if policy == "deny_write" else ("write", "read")
        raise _access_error(
            f"the auth_policy {policy} would ignore {' and '.join(remaining)}, and let everyone "
            f"{allowed}; if you mean that, pass both lists empty. To let nobody {denied}, keep the "
            f"auth_policy acl, and pass an empty {denied}_acl"
        )
    return {**given, **dict.fromkeys(remaining, ())}


def _given_policy(given: Mapping[str, Any]) -> str:
    return normalize_policy(Policy(auth_policy=given["auth_policy"])).auth_policy


def _access_error(text: str) -> FormatError:
    return FormatError("auth_policy_invalid", text)


def describe_conflict(current: TopicDefinition, given: Mapping[str, Any]) -> str | None:
    """Name each given setting that the topic has otherwise, or return ``None`` if all match."""
    stored = asdict(current) | asdict(current.policy)
    differences = []
    for name, value in given.items():
        if _comparable(name, value) == _comparable(name, stored[name]):
            continue
        text = f"{name} is {_format(stored[name])}, not {_format(value)}"
        if name in _FIXED_SETTINGS:
            text += " (it cannot be changed)"
        elif name == "partitions" and isinstance(value, int) and value < current.partitions:
            text += " (it cannot be reduced)"
        differences.append(text)
    if not differences:
        return None
    return (
        f"{'; '.join(differences)}. Pass the values that the topic has, or change it with "
        "alter_topic() or `cursus topic alter`"
    )


def _comparable(name: str, value: Any) -> object:
    """Return a value that is the same for all spellings of a setting."""
    if name in ACCESS_LISTS:
        return {trim(principal) for principal in value} - {""}
    if name == "cleanup_policy":
        return normalize_cleanup_policy(value or "delete")
    if name in {"partitioner", "auth_policy"}:
        return trim(value or getattr(Policy(), name)).lower()
    return value


def _format(value: object) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(value)}]"
    return "unset" if value is None else str(value)
