"""Compare the state that a broker would have after startup, for ``inspect-db diff``.

Each of the two inputs (the *sides* A and B of a ``Pair``) has been loaded into an SQLite database.
This module reads the same table from both, and yields a ``Change`` for each row that differs, such
as "group billing goes back from 90 to 40 on orders/0". It covers topics, partitions, groups,
offsets, transactions, and the result of the startup check: its verdict, and the problems that it
found (*findings*). Lists of columns are strings with spaces between the names.

A side can be less than a whole log directory: one topic, or saved JSON output of ``cursus-storage``
(``side.report_details``). Its ``coverage`` then lists the tables that have data. What one side
lacks or cannot read is noted as "not compared", so that it does not look deleted.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.console.terminal import format_quantity, format_range
from cursus.replay import verdict_text
from inspect_db.diff.histories import Histories
from inspect_db.diff.result import Change, Values
from inspect_db.diff.sides import Pair, Side
from inspect_db.incident.verdict import lost_json
from inspect_db.schema.columns import TEXTS, column_kind
from inspect_db.values import from_name

_TOPIC_COLUMNS: Final = (
    "state lifecycle_epoch declared_partitions revision replication_factor idempotent "
    "event_sourcing cleanup_policy partitioner auth_policy retention_hours retention_bytes "
    "instance_id aggregate_replay snapshot_retention"
)
_ACCESS_LISTS: Final = ("read_acl", "write_acl")
_TRANSACTION_COLUMNS: Final = "state producer producer_epoch revision staged_records staged_offsets"
#: These findings depend on when a copy was read, or concern an ignored file.
_IGNORED_CODES: Final = codes_with(Trait.TRANSIENT, Trait.BY_CLOCK, Trait.NOT_COMPARED)
#: What a starting broker does about a finding. Findings are listed in this order.
_EFFECTS_WORST_FIRST: Final = (
    "refuses",
    "data_missing",
    "repairs",
    "unknown",
    "recovers",
    "ignores",
)
_UNRELATED: Final = "has other records at the same offsets, as if it was deleted and created again"

Table = dict[tuple[Any, ...], dict[str, Any]]
#: Builds the message for a change from its key and the values of A and B.
Describer = Callable[[Values, Values | None, Values | None], str]


def find_changes(
    pair: Pair, record_changes: Sequence[Change], histories: Histories
) -> Iterator[Change]:
    """Yield all differences except those of records and files.

    A partition that already has one of ``record_changes`` is not reported again.
    """
    if all(side.has_table("partitions") and _lists_all_topics(side) for side in pair.sides):
        yield from _compare_topics(pair, histories)
        yield from _compare_partitions(pair, record_changes)
    else:
        pair.note_not_compared("topics and partitions: the reports do not include an inventory")
    if all(side.has_table("damage") for side in pair.sides):
        yield from _compare_damage(pair)
    both_have_groups = all(side.has_table("consumer_groups") for side in pair.sides)
    if both_have_groups and pair.can_read_tree(layout.INTERNAL_TOPIC):
        yield from _compare_groups(pair)
        yield from _compare_offsets(pair, histories)
    else:
        pair.note_not_compared(
            f"groups and committed offsets: not all of {layout.INTERNAL_TOPIC} is known"
        )
    if pair.both_complete:
        if pair.can_read(layout.JOURNAL):
            yield from _compare_table(
                pair,
                subject="transaction",
                table="transactions",
                key="transactional_id",
                values=_TRANSACTION_COLUMNS,
                describe=_describe_transaction,
            )
        yield from _compare_verdicts(pair)
    if all(side.report_details is None for side in pair.sides):
        yield from _compare_findings(pair)


def _compare_partitions(pair: Pair, record_changes: Sequence[Change]) -> Iterator[Change]:
    reported = {(change.key["topic"], change.key["partition"]) for change in record_changes}
    for change in _compare_table(
        pair,
        subject="partition",
        table="partitions",
        key="topic partition",
        values="log_start log_end",
        describe=_describe_partition,
    ):
        topic, partition = change.key["topic"], change.key["partition"]
        if (topic, partition) not in reported and pair.can_read_tree(topic):
            yield change


def _compare_damage(pair: Pair) -> Iterator[Change]:
    changes = _compare_table(
        pair,
        subject="damage",
        table="damage",
        key="topic partition first_offset last_offset kind",
        values="records",
        describe=_describe_damage,
    )
    return (change for change in changes if pair.can_read_tree(change.key["topic"]))


def _compare_groups(pair: Pair) -> Iterator[Change]:
    for side in pair.sides:
        # The groups include the effect of every later record that the inspector understands.
        unclear = "select 1 from later_consumer_records where problem is not null limit 1"
        if side.has_table("later_consumer_records") and any(side.query(unclear)):
            pair.note_not_compared(
                f"the groups and offsets that a later release wrote in {side.label}"
            )
    growths = _read_table(
        pair.b, "group_lives where grown_from is not null", "group_name epoch", "grown_from"
    )
    yield from _compare_table(
        pair,
        subject="group",
        table="consumer_groups",
        key="group_name",
        values="state epoch topic partition_count",
        describe=partial(_describe_group, growths),
    )


def _compare_offsets(pair: Pair, histories: Histories) -> Iterator[Change]:
    """Offsets in different logs are not ahead of each other, or equal. One replaces the other."""
    key = "group_name topic partition"
    first, second = (
        _read_table(side, "committed_offsets", key, "committed_offset") for side in pair.sides
    )
    unrelated = histories.list_unrelated()
    for row_key in sorted({*first, *second}):
        _, topic, partition = row_key
        a, b = first.get(row_key), second.get(row_key)
        replacements = [(a, b)]
        if a and b:
            lower = min(a["committed_offset"], b["committed_offset"])
            if topic in unrelated or histories.has_diverged_before(topic, partition, lower):
                replacements = [(a, None), (None, b)]
        place = dict(zip(key.split(), row_key, strict=True))
        for old, new in replacements:
            if old != new:
                yield Change("offset", place, old, new, _describe_offset(place, old, new))


def _lists_all_topics(side: Side) -> bool:
    return side.report_details is None or bool(side.report_details["inventory"])


# -- tables ------------------------------------------------------------------------------


def _read_table(side: Side, table: str, key: str, values: str) -> Table:
    """Read the columns ``values`` of a table, indexed by the columns ``key``."""
    columns = [*key.split(), *values.split()]
    key_length = len(key.split())
    rows = {}
    for row in side.query(f"select {', '.join(columns)} from {table}"):
        decoded = [_decode_value(name, value) for name, value in zip(columns, row, strict=True)]
        rows[tuple(decoded[:key_length])] = dict(
            zip(columns[key_length:], decoded[key_length:], strict=True)
        )
    return rows


def _decode_value(column: str, value: Any) -> str | int | None:
    if value is None:
        return None
    return from_name(value) if column_kind(column) in TEXTS else int(value)


def _compare_table(
    pair: Pair, subject: str, table: str, key: str, values: str, describe: Describer
) -> Iterator[Change]:
    """Yield a change for each row of ``table`` that differs between the sides."""
    first, second = (_read_table(side, table, key, values) for side in pair.sides)
    for row_key in sorted({*first, *second}):
        a, b = first.get(row_key), second.get(row_key)
        if a != b:
            key_values = dict(zip(key.split(), row_key, strict=True))
            yield Change(subject, key_values, a, b, describe(key_values, a, b))


def _describe_values(a: Values, b: Values) -> str:
    """Describe the values that differ, as in "epoch goes back from 3 to 2"."""
    parts = []
    for name in (name for name in a if a[name] != b[name]):
        is_counter = name.endswith(("epoch", "revision", "log_end"))
        both_known = a[name] is not None and b[name] is not None
        verb = "goes back" if is_counter and both_known and b[name] < a[name] else "changes"
        parts.append(f"{name} {verb} from {_format_value(a[name])} to {_format_value(b[name])}")
    return ", ".join(parts)


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        return f"[{', '.join(value)}]"
    return "none" if value is None else str(value)


def _describe_change(name: str, a: Values | None, b: Values | None) -> str:
    if a is None or b is None:
        return f"{name} {'appears' if a is None else 'disappears'}"
    return f"{name}: {_describe_values(a, b)}"


# -- topics ------------------------------------------------------------------------------


def _compare_topics(pair: Pair, histories: Histories) -> Iterator[Change]:
    unknown_topics_sql = "select 1 from topics where state = 'unknown'"
    without_manifest = [
        side for side in pair.sides if side.coverage is None and any(side.query(unknown_topics_sql))
    ]
    for side in without_manifest:
        pair.note_not_compared(f"topic settings: {side.label} has no readable manifest")
    has_settings = pair.both_complete and not without_manifest and pair.can_read(layout.MANIFEST)
    # Without comparable settings, only the topic names are compared.
    columns = _TOPIC_COLUMNS if has_settings else ""
    digest_sql = f"select content from files where path = '{layout.MANIFEST}'"
    if has_settings and list(pair.a.query(digest_sql)) != list(pair.b.query(digest_sql)):
        # A migrated database can lack the access lists. They can differ only if the manifests do.
        if older := [side.label for side in pair.sides if "topic settings" in side.unrecorded]:
            pair.note_not_compared(
                f"the access lists of topics: an earlier release built {older[0]}"
            )
        else:
            columns += f" {' '.join(_ACCESS_LISTS)} min_in_sync_replicas"
    first, second = (_read_table(side, "topics", "topic", columns) for side in pair.sides)
    for row in (*first.values(), *second.values()):
        row |= {name: tuple(json.loads(row[name])) for name in _ACCESS_LISTS if row.get(name)}
    unrelated = histories.list_unrelated()
    for (topic,) in sorted({*first, *second}):
        a, b = first.get((topic,)), second.get((topic,))
        if (a != b or topic in unrelated) and pair.can_read(topic):
            message = _describe_topic(f"topic {topic}", a, b, is_unrelated=topic in unrelated)
            yield Change("topic", {"topic": topic}, a, b, message)


def _describe_topic(name: str, a: Values | None, b: Values | None, *, is_unrelated: bool) -> str:
    if a == b:
        return f"{name} {_UNRELATED}"
    if a and b and a["state"] != b["state"] and "undeclared" in (a["state"], b["state"]):
        return f"{name}: state changes from {a['state']} to {b['state']}"
    # Each truncation of a topic increases its lifecycle epoch.
    before, after = ((values or {}).get("lifecycle_epoch") for values in (a, b))
    if before and after and before != after:
        meaning = "a truncation is undone" if after < before else "the topic was truncated"
        return f"{_describe_change(name, a, b)} ({meaning})"
    if is_unrelated:
        return f"{_describe_change(name, a, b)} (it {_UNRELATED})"
    return _describe_change(name, a, b)


def _describe_partition(key: Values, a: Values | None, b: Values | None) -> str:
    return _describe_change(f"partition {key['topic']}/{key['partition']}", a, b)


def _describe_damage(key: Values, a: Values | None, _: Values | None) -> str:
    offsets = format_range("offset", key["first_offset"], key["last_offset"])
    where = f"{key['topic']}/{key['partition']}"
    return f"only in {'A' if a else 'B'}: {offsets} of {where}, {key['kind']}"


# -- groups and transactions ---------------------------------------------------------------


def _describe_group(growths: Table, key: Values, a: Values | None, b: Values | None) -> str:
    """``growths`` has the rows of ``group_lives`` in B that began with a growth."""
    name = f"group {key['group_name']}"
    if a and b and {a["state"], b["state"]} == {"live", "deleted"}:
        what = "is deleted" if b["state"] == "deleted" else "was deleted, and comes back"
        return f"{name} {what} (epoch {a['epoch']} becomes {b['epoch']})"
    growth = b and growths.get((key["group_name"], b["epoch"]))
    if a and b and growth and growth["grown_from"] <= a["epoch"] < b["epoch"]:
        partitions = f"from {a['partition_count']} to {b['partition_count']} partitions"
        return f"{name} grows {partitions} (epoch {a['epoch']} becomes {b['epoch']})"
    if (a is None or b is None) and (a or b or {})["state"] == "deleted":
        name = f"the tombstone of {name}"
    return _describe_change(name, a, b)


def _describe_offset(key: Values, a: Values | None, b: Values | None) -> str:
    before, after = (values["committed_offset"] if values else None for values in (a, b))
    if before is None:
        what = f"gains the committed offset {after}"
    elif after is None:
        what = f"loses its committed offset {before}"
    else:
        what = f"goes {'back' if after < before else 'forward'} from {before} to {after}"
    return f"group {key['group_name']} {what} on {key['topic']}/{key['partition']}"


def _describe_transaction(key: Values, a: Values | None, b: Values | None) -> str:
    text = _describe_change(f"transactional id {key['transactional_id']}", a, b)
    if a and b:
        return text
    transaction = a or b or {}
    staged = format_quantity(transaction["staged_records"], "staged record")
    return f"{text} ({transaction['state']}, {staged})"


# -- findings ------------------------------------------------------------------------------


def _compare_verdicts(pair: Pair) -> Iterator[Change]:
    a, b = (side.judgement.verdict for side in pair.sides)
    if a != b and "undetermined" not in (a, b):
        yield Change("verdict", {}, {"verdict": a}, {"verdict": b}, f"{a} becomes {b}")


def _compare_findings(pair: Pair) -> Iterator[Change]:
    if pair.a.unrecorded.get("checks") != pair.b.unrecorded.get("checks"):
        pair.note_not_compared("findings: different releases made them, with different checks")
        return
    if not pair.both_complete and pair.a.topic != pair.b.topic:
        pair.note_not_compared("findings: most checks need the whole log directory")
        return
    first, second = (
        {
            (item.code, item.path, item.position, item.lost): item
            for item in side.judgement.findings
            if item.code not in _IGNORED_CODES and pair.can_read(item.path)
        }
        for side in pair.sides
    )
    one_sided = [(first[key], "A") for key in first if key not in second]
    one_sided += [(second[key], "B") for key in second if key not in first]
    # The sort is stable, so the first cause of a verdict comes before its consequences.
    for item, label in sorted(
        one_sided, key=lambda each: _EFFECTS_WORST_FIRST.index(each[0].effect)
    ):
        yield _finding_to_change(item, label)


def _finding_to_change(item: Finding, label: str) -> Change:
    lost = verdict_text.describe_lost_data(item.lost)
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
