"""Compare what a broker would know after startup, and say it in the words of the field."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.console.terminal import counted, spanned
from cursus.findings import Finding
from cursus.replay import verdict_text
from inspect_db.diff.result import Change, Values
from inspect_db.diff.sides import Pair, Side
from inspect_db.incident.verdict import lost_json
from inspect_db.schema.columns import TEXTS
from inspect_db.schema.columns import kind as kind_of
from inspect_db.values import from_name

_TOPIC: Final = (
    "state lifecycle_epoch declared_partitions revision replication_factor idempotent "
    "event_sourcing cleanup_policy partitioner auth_policy retention_hours retention_bytes "
    "instance_id"
)
_ACCESS_LISTS: Final = ("read_acl", "write_acl")
_TRANSACTION: Final = "state producer producer_epoch revision staged_records staged_offsets"
#: These findings describe the reading, the clock or an ignored file, and not the copy.
_OF_THE_MOMENT: Final = codes_with(Trait.TRANSIENT, Trait.BY_CLOCK, Trait.NOT_COMPARED)
_EFFECTS: Final = ("refuses", "data_missing", "repairs", "unknown", "recovers", "ignores")

Table = dict[tuple[Any, ...], dict[str, Any]]
Words = Callable[[Values, Values | None, Values | None], str]


def changes(pair: Pair, of_records: Sequence[Change]) -> Iterator[Change]:
    """All differences except those of records and files."""
    if all(side.knows("partitions") and _lists_all(side) for side in pair.sides):
        yield from _topics(pair)
        told = {(item.key["topic"], item.key["partition"]) for item in of_records}
        logs = _table(pair, "partition", "partitions", "topic partition", "log_start log_end", _log)
        yield from (
            item
            for item in logs
            if tuple(item.key.values()) not in told and pair.sees_all(item.key["topic"])
        )
    else:
        pair.note("topics and partitions: the reports do not include an inventory")
    if all(side.knows("damage") for side in pair.sides):
        key = "topic partition first_offset last_offset kind"
        found = _table(pair, "damage", "damage", key, "records", _damage)
        yield from (item for item in found if pair.sees_all(item.key["topic"]))
    if all(side.knows("consumer_groups") for side in pair.sides) and pair.sees_all(
        layout.INTERNAL_TOPIC
    ):
        for side in pair.sides:
            later = "later_consumer_records"
            if side.knows(later) and any(side.rows(f"select 1 from {later} limit 1")):
                pair.note(f"the groups and offsets that a later release wrote in {side.label}")
        values = "state epoch topic partition_count"
        yield from _table(pair, "group", "consumer_groups", "group_name", values, _group)
        key = "group_name topic partition"
        yield from _table(pair, "offset", "committed_offsets", key, "committed_offset", _offset)
    else:
        pair.note(f"groups and committed offsets: not all of {layout.INTERNAL_TOPIC} is known")
    if pair.whole:
        if pair.sees(layout.JOURNAL):
            key = "transactional_id"
            yield from _table(pair, "transaction", "transactions", key, _TRANSACTION, _transaction)
        yield from _verdict(pair)
    if all(side.reports is None for side in pair.sides):
        yield from _findings(pair)


def _lists_all(side: Side) -> bool:
    return side.reports is None or bool(side.reports["inventory"])


# -- tables ------------------------------------------------------------------------------


def _read(side: Side, table: str, key: str, values: str) -> Table:
    columns, width = [*key.split(), *values.split()], len(key.split())
    found = {}
    for row in side.rows(f"select {', '.join(columns)} from {table}"):
        plain = [
            None if value is None else from_name(value) if kind_of(name) in TEXTS else int(value)
            for name, value in zip(columns, row, strict=True)
        ]
        found[tuple(plain[:width])] = dict(zip(columns[width:], plain[width:], strict=True))
    return found


def _table(
    pair: Pair, subject: str, table: str, key: str, values: str, words: Words
) -> Iterator[Change]:
    first, second = (_read(side, table, key, values) for side in pair.sides)
    return _differences(subject, key, first, second, words)


def _differences(
    subject: str, key: str, first: Table, second: Table, words: Words
) -> Iterator[Change]:
    for at in sorted({*first, *second}):
        a, b = first.get(at), second.get(at)
        if a != b:
            place = dict(zip(key.split(), at, strict=True))
            yield Change(subject, place, a, b, words(place, a, b))


def _changed(a: Values, b: Values) -> str:
    """The values that differ, such as "epoch goes back from 3 to 2"."""
    parts = []
    for name in (name for name in a if a[name] != b[name]):
        counts = name.endswith(("epoch", "revision", "log_end")) and None not in (a[name], b[name])
        verb = "goes back" if counts and b[name] < a[name] else "changes"
        parts.append(f"{name} {verb} from {_shown(a[name])} to {_shown(b[name])}")
    return ", ".join(parts)


def _shown(value: object) -> str:
    if isinstance(value, tuple):
        return f"[{', '.join(value)}]"
    return "none" if value is None else str(value)


def _of(name: str, a: Values | None, b: Values | None) -> str:
    if a is None or b is None:
        return f"{name} {'appears' if a is None else 'disappears'}"
    return f"{name}: {_changed(a, b)}"


# -- topics ------------------------------------------------------------------------------


def _topics(pair: Pair) -> Iterator[Change]:
    unknown = "select 1 from topics where state = 'unknown'"
    blind = [side for side in pair.sides if side.coverage is None and any(side.rows(unknown))]
    for side in blind:
        pair.note(f"topic settings: {side.label} has no readable manifest")
    settings = pair.whole and not blind and pair.sees(layout.MANIFEST)
    columns = _TOPIC * settings
    digest = f"select content from files where path = '{layout.MANIFEST}'"
    if settings and list(pair.a.rows(digest)) != list(pair.b.rows(digest)):
        if older := [side.label for side in pair.sides if side.schema < 9]:
            pair.note(f"the access lists of topics: an earlier release built {older[0]}")
        else:
            columns += f" {' '.join(_ACCESS_LISTS)} min_in_sync_replicas"
    first, second = (_read(side, "topics", "topic", columns) for side in pair.sides)
    for row in (*first.values(), *second.values()):
        row |= {name: tuple(json.loads(row[name])) for name in _ACCESS_LISTS if row.get(name)}
    found = _differences("topic", "topic", first, second, _topic)
    return (item for item in found if pair.sees(item.key["topic"]))


def _topic(key: Values, a: Values | None, b: Values | None) -> str:
    name = f"topic {key['topic']}"
    if a and b and a["state"] != b["state"] and "undeclared" in (a["state"], b["state"]):
        return f"{name}: state changes from {a['state']} to {b['state']}"
    before, after = ((values or {}).get("lifecycle_epoch") for values in (a, b))
    if before and after and before != after:
        meaning = "a truncation is undone" if after < before else "the topic was truncated"
        return f"{_of(name, a, b)} ({meaning})"
    return _of(name, a, b)


def _log(key: Values, a: Values | None, b: Values | None) -> str:
    return _of(f"partition {key['topic']}/{key['partition']}", a, b)


def _damage(key: Values, a: Values | None, _: Values | None) -> str:
    offsets = spanned("offset", key["first_offset"], key["last_offset"])
    where = f"{key['topic']}/{key['partition']}"
    return f"only in {'A' if a else 'B'}: {offsets} of {where}, {key['kind']}"


# -- groups and transactions ---------------------------------------------------------------


def _group(key: Values, a: Values | None, b: Values | None) -> str:
    name = f"group {key['group_name']}"
    if a and b and {a["state"], b["state"]} == {"live", "deleted"}:
        what = "is deleted" if b["state"] == "deleted" else "was deleted, and comes back"
        return f"{name} {what} (epoch {a['epoch']} becomes {b['epoch']})"
    if (a is None or b is None) and (a or b or {})["state"] == "deleted":
        name = f"the tombstone of {name}"
    return _of(name, a, b)


def _offset(key: Values, a: Values | None, b: Values | None) -> str:
    before, after = (values["committed_offset"] if values else None for values in (a, b))
    if before is None:
        what = f"gains the committed offset {after}"
    elif after is None:
        what = f"loses its committed offset {before}"
    else:
        what = f"goes {'back' if after < before else 'forward'} from {before} to {after}"
    return f"group {key['group_name']} {what} on {key['topic']}/{key['partition']}"


def _transaction(key: Values, a: Values | None, b: Values | None) -> str:
    text = _of(f"transactional id {key['transactional_id']}", a, b)
    if a and b:
        return text
    only = a or b or {}
    return f"{text} ({only['state']}, {counted(only['staged_records'], 'staged record')})"


# -- findings ------------------------------------------------------------------------------


def _verdict(pair: Pair) -> Iterator[Change]:
    a, b = (side.judged.verdict for side in pair.sides)
    if a != b and "undetermined" not in (a, b):
        yield Change("verdict", {}, {"verdict": a}, {"verdict": b}, f"{a} becomes {b}")


def _findings(pair: Pair) -> Iterator[Change]:
    if pair.a.schema != pair.b.schema:
        pair.note("findings: different releases made them, with different checks")
        return
    if not pair.whole and pair.a.topic != pair.b.topic:
        pair.note("findings: most checks need the whole log directory")
        return
    first, second = (
        {
            (item.code, item.path, item.position, item.lost): item
            for item in side.judged.findings
            if item.code not in _OF_THE_MOMENT and pair.sees(item.path)
        }
        for side in pair.sides
    )
    found = [(first[key], "A") for key in first if key not in second]
    found += [(second[key], "B") for key in second if key not in first]
    # The sort is stable, so the first cause of a verdict comes before its consequences.
    for item, label in sorted(found, key=lambda each: _EFFECTS.index(each[0].effect)):
        yield _finding(item, label)


def _finding(item: Finding, label: str) -> Change:
    lost = verdict_text.lost_text(item.lost)
    position = "" if item.position is None else f" at byte {item.position}"
    message = f"only in {label}: {item.code} in {item.path or 'the log directory'}{position}"
    values = {"effect": item.effect, "message": item.message, "lost": lost_json(item.lost)}
    return Change(
        "finding" if item.severity == "info" else "problem",
        {"code": item.code, "path": item.path, "position": item.position},
        values if label == "A" else None,
        values if label == "B" else None,
        f"{message}: {item.message}" + (f" ({lost})" if lost else ""),
    )
