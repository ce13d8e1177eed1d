"""Close a topic whose settings are lost, and warn if new settings grant more than earlier ones.

A restore or a recovery creates topics again. Suppose that it takes the topic ``pay`` from an old
backup in which anyone may read it, while the damaged log directory admits only the user ``hr``.
The command would silently expose the data. So it calls :func:`find_risks`, which returns a
``wider_access`` risk for ``pay``, and prints the lines of :func:`format_risk_warnings` first.

The new policy is compared with every *source* of earlier settings: a running broker, a log
directory, a backup, or the file of expectations, in which an operator lists the topics to create.
The age of a source does not matter, because nothing on disk shows whether access was widened on
purpose.

A topic whose settings are lost gets :func:`closed_policy` on every path, because the defaults would
admit everyone, and let retention delete the values of a compacted topic. The kinds of risk are::

    closed                 the settings are lost, so the topic is closed until its owner alters it
    wider_access           the new policy grants access that a source denies
    unknown_settings       only a damaged manifest has the settings, and the operator gave none
    open_by_expectations   the stored settings are lost, and the operator's file admits everyone
    lost_compaction        retention will delete keys that a source's ``compact`` policy keeps
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Any, Final, Literal

import msgspec

from cursus import layout
from cursus.console.name_lists import format_names
from cursus.console.shell import quote_operands
from cursus.formats.metadata.manifest import Policy, TopicDefinition

Kind = Literal[
    "closed", "wider_access", "unknown_settings", "open_by_expectations", "lost_compaction"
]
#: The policies of one source, by topic.
Policies = Mapping[str, Policy]

#: The name of the source whose settings an operator has written or checked.
EXPECTATIONS: Final = "the file of expectations"
#: Two special entries in a set of allowed logins: any user who has logged in, and a client that has
#: not logged in.
_ANY_LOGIN: Final = "*"
_NO_LOGIN: Final = ""
_EVERYONE: Final = frozenset({_ANY_LOGIN, _NO_LOGIN})
#: A topic cannot say "no limit", because 0 stands for the broker's default. The hours are few
#: enough for a duration of upstream's language, which has 63 bits of nanoseconds.
_ENDLESS_HOURS: Final = 100 * 365 * 24
_ENDLESS_BYTES: Final = 1 << 62


class Risk(msgspec.Struct, frozen=True):
    """A topic whose new settings the command must warn about.

    ``open`` means that anyone can read and write it without a login. ``sources`` names the sources
    that deny the access, or that have the ``compact`` policy.
    """

    topic: str
    kind: Kind
    open: bool
    sources: tuple[str, ...] = ()


def closed_policy(*, event_sourcing: bool = False) -> Policy:
    """Return the policy of a topic whose settings are lost: admit nobody, and delete nothing."""
    if event_sourcing:  # no broker deletes events, and such a topic may have no limits
        return Policy(auth_policy="acl")
    return Policy(_ENDLESS_HOURS, _ENDLESS_BYTES, auth_policy="acl")


def closed_settings(*, event_sourcing: bool) -> dict[str, Any]:
    """Return :func:`closed_policy` and ``event_sourcing`` as the settings of a request."""
    policy = asdict(closed_policy(event_sourcing=event_sourcing))
    given = {name: value for name, value in policy.items() if value is not None}
    return given | {"event_sourcing": event_sourcing}


def is_closed(policy: Policy) -> bool:
    """Is this a :func:`closed_policy`?"""
    return policy in {closed_policy(), closed_policy(event_sourcing=True)}


def policies_by_topic(definitions: Iterable[TopicDefinition]) -> dict[str, Policy]:
    """Return the policy of each topic in ``definitions``, except ``__consumer_offsets``."""
    return {item.name: item.policy for item in definitions if item.name != layout.INTERNAL_TOPIC}


def find_risks(
    new_policies: Policies,
    sources: Mapping[str, Policies],
    topics_without_settings: Collection[str] = (),
) -> tuple[Risk, ...]:
    """Compare new policies with those of each source. ``sources`` has the source names as keys.

    ``topics_without_settings`` are the topics whose stored settings are lost. Such a topic can
    still appear in ``sources``, with a policy from a damaged manifest. That policy is compared like
    any other, but the settings of the topic still count as unknown.
    """
    topic_risks = []
    for topic, policy in sorted(new_policies.items()):
        is_open = _NO_LOGIN in _allowed_logins(policy, "read") & _allowed_logins(policy, "write")
        source_policies = {
            name: source[topic] for name, source in sources.items() if topic in source
        }
        denying_sources = tuple(
            name for name, old_policy in source_policies.items() if grants_more(policy, old_policy)
        )
        compacting_sources = tuple(
            name for name, old_policy in source_policies.items() if _loses_keys(policy, old_policy)
        )
        if is_closed(policy) and (topic in topics_without_settings or compacting_sources):
            topic_risks.append(Risk(topic, "closed", is_open, compacting_sources))
            continue
        if denying_sources:
            topic_risks.append(Risk(topic, "wider_access", is_open, denying_sources))
        if topic in topics_without_settings and EXPECTATIONS not in source_policies:
            topic_risks.append(Risk(topic, "unknown_settings", is_open))
        elif topic in topics_without_settings and is_open:
            # The file can be older than an ACL that only the lost settings had.
            topic_risks.append(Risk(topic, "open_by_expectations", is_open))
        if compacting_sources:
            topic_risks.append(Risk(topic, "lost_compaction", is_open, compacting_sources))
    return tuple(topic_risks)


def format_risk_warnings(topic_risks: Collection[Risk]) -> Iterator[str]:
    """Yield the warnings that begin a command's output. They are unescaped, without full stops."""
    by_kind: defaultdict[Kind, list[Risk]] = defaultdict(list)
    for risk in topic_risks:
        by_kind[risk.kind].append(risk)
    if risks := [risk for risk in by_kind["unknown_settings"] if risk.open]:
        yield f"OPEN TO EVERYONE: {_format_topics(risks)}, whose settings are unknown"
    if risks := by_kind["wider_access"]:
        topics = _format_topics(risks)
        source = _format_sources(risks)
        yield f"ACCESS WIDENS: {topics} will admit clients that {source} denies"
    if risks := by_kind["open_by_expectations"]:
        topics = _format_topics(risks)
        yield f"OPEN TO EVERYONE: {topics}, as {EXPECTATIONS} says. The stored settings are lost"
    if risks := [risk for risk in by_kind["unknown_settings"] if not risk.open]:
        topics = _format_topics(risks)
        yield f"CHECK WHO HAS ACCESS: the settings of {topics} come from a damaged manifest"
    if risks := by_kind["lost_compaction"]:
        topics = _format_topics(risks)
        source = _format_sources(risks)
        yield (
            f"COMPACTION IS LOST: retention will delete live keys of {topics}, which {source} "
            "compacts"
        )
    if risks := by_kind["closed"]:
        yield _explain_closed_topics(risks)


def _explain_closed_topics(risks: Collection[Risk]) -> str:
    """Name every topic, because each one stays closed until somebody runs the command for it."""
    names = [risk.topic for risk in risks]
    listed = ", ".join(format_names([name]) for name in names)
    which, name = ("The topic", names[0]) if len(names) == 1 else ("Each topic", "TOPIC")
    text = (
        f"CLOSED: the settings of {listed} are lost. {which} admits nobody and deletes nothing "
        "until its owner runs `cursus topic alter --read-acl READERS --write-acl WRITERS "
        "--cleanup-policy POLICY --retention-hours 0 --retention-bytes 0 "
        f"{quote_operands(name)}`. "
        "To admit everyone, as a broker without logins needs it, put `--auth-policy open` in place "
        "of both lists. POLICY is delete or compact, and 0 is the broker's default retention. "
        "That command cannot bring back `idempotent`, which needs `inspect-db recover --expect`"
    )
    if compacted := [risk for risk in risks if risk.sources]:
        text += f". Note that {_format_sources(compacted)} compacts {_format_topics(compacted)}"
    return text


def _format_topics(risks: Iterable[Risk]) -> str:
    return format_names([risk.topic for risk in risks])


def _format_sources(risks: Iterable[Risk]) -> str:
    """Name the first source of these risks, and say if there are others."""
    names = [name for risk in risks for name in risk.sources]
    if len(set(names)) > 1:
        return f"{names[0]} or another source"
    return names[0] if names else ""


def grants_more(policy: Policy, old_policy: Policy) -> bool:
    """Does ``policy`` let any client read or write that ``old_policy`` refuses?"""
    for action in ("read", "write"):
        allowed_before = _allowed_logins(old_policy, action)
        newly_allowed = _allowed_logins(policy, action) - allowed_before
        if _NO_LOGIN in newly_allowed or (newly_allowed and _ANY_LOGIN not in allowed_before):
            return True
    return False


def allowed_readers(policy: Policy) -> tuple[str, ...] | None:
    """Return the logins that may read, or ``None`` if no login is needed. ``*`` is any login."""
    logins = _allowed_logins(policy, "read")
    return None if _NO_LOGIN in logins else tuple(sorted(logins))


def describe_logins(logins: Mapping[str, Collection[str]]) -> str:
    """Say which login each topic needs, for example ``"pay" (as "hr")``."""

    def describe(names: Collection[str]) -> str:
        if not names:
            return " (nobody may read it)"
        if _ANY_LOGIN in names:
            return " (as any user)"
        return (
            f" (as one of {format_names(names)})"
            if len(names) > 1
            else f" (as {format_names(names)})"
        )

    notes = {topic: describe(names) for topic, names in logins.items()}
    return format_names(logins, notes)


def _allowed_logins(policy: Policy, action: str) -> frozenset[str]:
    """Return the logins that ``policy`` allows to ``read`` or ``write``.

    The text of the policy is normalised here, because that has not happened for a file of
    expectations or an older manifest.
    """
    kind = policy.auth_policy.strip().lower()
    if kind == "acl":
        names = policy.read_acl if action == "read" else policy.write_acl
        return frozenset(name.strip() for name in names) - {_NO_LOGIN}
    return frozenset() if kind == f"deny_{action}" else _EVERYONE


def _loses_keys(policy: Policy, old_policy: Policy) -> bool:
    """Can ``policy`` delete the last record of a key, which ``old_policy`` would keep?

    ``delete,compact`` also lets retention delete that record.
    """
    new_modes, old_modes = (
        {part.strip() for part in item.cleanup_policy.lower().split(",")}
        for item in (policy, old_policy)
    )
    return "compact" in old_modes and (
        "compact" not in new_modes or "delete" in new_modes - old_modes
    )
