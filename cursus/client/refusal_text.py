"""Turn the error code and the fields of a broker's refusal into the message of an exception."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from cursus.wire import reasons
from cursus.wire.error_codes import ERROR_CODES

GROUP_PER_TOPIC: Final = "use one consumer and one group for each topic"
#: Characters of a list, a pattern or one of Kafka's regular expressions. No topic has them.
_SEVERAL_TOPICS: Final = frozenset(",*?^|+[")
_SENTENCES: Final = {
    "topic_not_found": 'topic not found: "{topic}"',
    "group_not_found": 'group not found: "{group}"',
    "partition_not_found": "partition not found: the topic has no partition {partition}",
    "topic_not_assigned_to_group": 'the group reads "{expected}", and a group can read only one '
    'topic; use another group for "{actual}"',
    "topic_exists": 'the topic "{topic}" exists with other settings',
    "create_topic_failed": 'cannot create or change the topic "{topic}"',
    "event_sourcing_not_enabled": '"{topic}" has no aggregates, because it was not created for '
    "event sourcing",
    "snapshot_version_exceeds_stream": "cannot save a snapshot of version {version}: the aggregate "
    "has only reached version {current}",
    "OFFSET_OUT_OF_RANGE": "offset {requested} is out of range: the partition begins at "
    "{earliest}, and its next offset is {latest}",
    "authentication_required": "authentication required: the broker needs a principal and a token",
    "NOT_AUTHORIZED_FOR_TOPIC": 'the policy of "{topic}" does not allow this client to {operation}',
    "NOT_AUTHORIZED_FOR_OPERATION": "the principal lacks the permission {permission}, which "
    "{command} needs",
    "GEN_MISMATCH": "the group has rebalanced since this member joined",
    "NOT_OWNER": "partition {partition} is assigned to another member of the group",
    "member_not_found": '{member} is not a member of the group "{group}"',
}
_OUTCOMES: Final = {
    "unknown": "; the request may have been carried out",
    "not_accepted": "; the request had no effect",
}


def describe_refusal(code: str, fields: Mapping[str, str], message: str) -> str:
    """Return the text for a refusal. It quotes the broker's reason, which callers search."""
    details = {name: value for name, value in fields.items() if name != reasons.INVALID_FIELD}
    if details.pop(reasons.CAUSE_FIELD, None):  # the reason names the place too
        details = {name: details[name] for name in details if name not in reasons.PLACE_FIELDS}
    reason = " ".join(filter(None, (details.pop("reason", ""), message)))
    outcome = _OUTCOMES.get(details.pop("outcome", ""), "")
    if shortage := reasons.LOW_DISK_SPACE.search(reason):
        return f"the broker has too little free disk space ({shortage[0]}){outcome}"
    with suppress(KeyError, ValueError):  # another broker may send other fields
        return _format_sentence(code, fields) + (f": {reason}" if reason else "") + outcome
    if not (reason or outcome) and code in ERROR_CODES:
        meaning = ERROR_CODES[code].meaning.removesuffix(".")
        reason = meaning if meaning[1].isupper() else meaning[0].lower() + meaning[1:]
    text = code.replace("_", " ").lower() + (f": {reason}" if reason else "")
    listed = ", ".join(f"{name} {value}" for name, value in details.items())
    return text + (f" ({listed})" if listed else "") + outcome


def _format_sentence(code: str, fields: Mapping[str, str]) -> str:
    if code == "version_conflict":
        aggregate = f' to "{fields["key"]}"' if "key" in fields else ""
        return (
            f"cannot append version {fields['expected']}{aggregate}: the next version is "
            f"{int(fields['current']) + 1}; read the aggregate again"
        )
    text = _SENTENCES[code].format_map(fields)
    if code == "topic_not_found" and not _SEVERAL_TOPICS.isdisjoint(fields["topic"]):
        text += (
            f"; topic must be one name, not a list or pattern. To read several, {GROUP_PER_TOPIC}"
        )
    return text
