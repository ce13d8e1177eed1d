"""The law on access, for every command that gives topics their settings.

If a result grants access that any readable source denies, or if no source has the settings of a
topic, its JSON names the topic. Its first lines name five such topics and count the rest. A lost
``compact`` policy is named too, because retention then deletes keys that are still in use.

The age of a source does not matter. Nothing on disk shows whether a topic was opened on purpose.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, Literal

import msgspec

from cursus import layout
from cursus.console.name_lists import listed
from cursus.formats.metadata.manifest import Policy, TopicDefinition

Kind = Literal["wider_access", "unknown_settings", "open_by_expectations", "lost_compaction"]
#: The policies of one source, by topic.
Policies = Mapping[str, Policy]

#: The name of the source whose settings an operator has written or checked.
EXPECTATIONS: Final = "the file of expectations"
_ANY_LOGIN: Final = "*"
_NO_LOGIN: Final = ""
_EVERYONE: Final = frozenset({_ANY_LOGIN, _NO_LOGIN})


class Risk(msgspec.Struct, frozen=True):
    """A topic that a result must name.

    ``open`` means that it has the policy ``open``. ``sources`` are those that
    deny the access, or that have the ``compact`` policy.
    """

    topic: str
    kind: Kind
    open: bool
    sources: tuple[str, ...] = ()


def policies(definitions: Iterable[TopicDefinition]) -> dict[str, Policy]:
    """The policies of the application topics among ``definitions``."""
    return {item.name: item.policy for item in definitions if item.name != layout.INTERNAL_TOPIC}


def risks(
    result: Policies, sources: Mapping[str, Policies], unknown: Collection[str] = ()
) -> tuple[Risk, ...]:
    """Compare the policies of a result with those of each source, by the name of the source.

    ``unknown`` are the topics whose stored settings are lost. A damaged manifest is a source that
    can deny access, but it does not make settings known.
    """
    found = []
    for topic, policy in sorted(result.items()):
        is_open = _NO_LOGIN in _admitted(policy, "read") & _admitted(policy, "write")
        theirs = {name: source[topic] for name, source in sources.items() if topic in source}
        if denying := tuple(name for name, it in theirs.items() if grants_more(policy, it)):
            found.append(Risk(topic, "wider_access", is_open, denying))
        if topic in unknown and EXPECTATIONS not in theirs:
            found.append(Risk(topic, "unknown_settings", is_open))
        elif topic in unknown and is_open:
            # The operator may have passed on a draft without correcting it.
            found.append(Risk(topic, "open_by_expectations", is_open))
        if losing := tuple(name for name, it in theirs.items() if _loses_keys(policy, it)):
            found.append(Risk(topic, "lost_compaction", is_open, losing))
    return tuple(found)


def warnings(found: Collection[Risk]) -> Iterator[str]:
    """The first lines of a result, without full stops. The caller escapes them."""

    def of(kind: Kind, *, is_open: bool | None = None) -> tuple[str, str]:
        chosen = [it for it in found if it.kind == kind and is_open in {None, it.open}]
        first, *others = dict.fromkeys(name for it in chosen for name in it.sources) or [""]
        rest = " or another source" if others else ""
        return listed([it.topic for it in chosen]), first + rest

    names, _ = of("unknown_settings", is_open=True)
    if names:
        yield f"OPEN TO EVERYONE: {names}, whose settings are unknown"
    names, source = of("wider_access")
    if names:
        yield f"ACCESS WIDENS: {names} will admit clients that {source} denies"
    names, _ = of("open_by_expectations")
    if names:
        yield f"OPEN TO EVERYONE: {names}, as {EXPECTATIONS} says. The stored settings are lost"
    names, _ = of("unknown_settings", is_open=False)
    if names:
        yield f"CHECK WHO HAS ACCESS: the settings of {names} come from a damaged manifest"
    names, source = of("lost_compaction")
    if names:
        yield (
            f"COMPACTION IS LOST: retention will delete live keys of {names}, which {source} "
            "compacts"
        )


def grants_more(policy: Policy, other: Policy) -> bool:
    """Does ``policy`` let any client read or write that ``other`` refuses?"""
    for action in ("read", "write"):
        theirs = _admitted(other, action)
        added = _admitted(policy, action) - theirs
        if _NO_LOGIN in added or (added and _ANY_LOGIN not in theirs):
            return True
    return False


def readers(policy: Policy) -> tuple[str, ...] | None:
    """The logins that may read, or ``None`` if no login is needed. ``*`` stands for any login."""
    found = _admitted(policy, "read")
    return None if _NO_LOGIN in found else tuple(sorted(found))


def about_logins(logins: Mapping[str, Collection[str]]) -> str:
    """Say which login each topic needs, for example ``"pay" (as "hr")``. See :func:`readers`."""

    def note(names: Collection[str]) -> str:
        if _ANY_LOGIN in names:
            return " (as any user)"
        return f" (as {'one of ' * (len(names) > 1)}{listed(names)})"

    notes = {topic: note(it) if it else " (nobody may read it)" for topic, it in logins.items()}
    return listed(logins, notes)


def _admitted(policy: Policy, action: str) -> frozenset[str]:
    """Files of expectations and older manifests are not normalised."""
    kind = policy.auth_policy.strip().lower()
    if kind == "acl":
        names = policy.read_acl if action == "read" else policy.write_acl
        return frozenset(name.strip() for name in names) - {_NO_LOGIN}
    return frozenset() if kind == f"deny_{action}" else _EVERYONE


def _loses_keys(policy: Policy, other: Policy) -> bool:
    """``delete,compact`` also lets retention delete the last record of a key."""
    ours, theirs = (
        {part.strip() for part in it.cleanup_policy.lower().split(",")} for it in (policy, other)
    )
    return "compact" in theirs and ("compact" not in ours or "delete" in ours - theirs)
