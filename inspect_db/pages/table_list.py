"""Group the tables and views by subject, for Datasette's page about a database.

The template ``database.html`` calls these functions with the tables that Datasette would list.
"""

import re
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

from inspect_db.pages import JsonObject
from inspect_db.schema import schema_objects, schema_scripts

#: The heading for the tables of each schema script. The reference in ``docs/`` uses it too.
SUBJECTS: Final = {
    "001_directory.sql": "Files, topics, partitions, and records",
    "002_consumers.sql": "Groups and offsets",
    "003_transactions.sql": "Transactions, producers, checkpoints, and aggregates",
    "004_start.sql": "Findings, the start of a broker, and events",
    "007_later.sql": "Storage of later releases",
    "009_passed.sql": "Groups and offsets",
}
#: The tables and views to begin with. ``consumer_lag`` has the figures of the query ``unread``.
MAIN_TABLES: Final = (
    *("committed_records", "staged_records", "group_lives", "consumer_lag", "offset_history"),
    *("offset_losses", "orphan_directories", "orphan_contents", "findings"),
)
_EPOCHS: Final = """\
select group_name, topic, epoch, state, began, ended
from group_lives
order by group_name, epoch
limit 100"""
_FINDINGS: Final = """\
select finding_id, severity, code, path, message
from findings
limit 100"""


@cache
def _describe_tables() -> dict[str, tuple[str, str]]:
    """The heading and the first sentence of each table and view, in the order of the list."""
    objects = schema_objects()
    headings = dict.fromkeys(MAIN_TABLES, "Start here: records, groups, and orphans")
    for script, text in schema_scripts():
        for name in re.findall(r"^create (?:table|view) (\w+)", text, re.MULTILINE):
            if name in objects:
                headings.setdefault(name, SUBJECTS[script])
    return {name: (heading, objects[name].summary) for name, heading in headings.items()}


def group_tables(tables: Iterable[Mapping[str, Any]]) -> dict[str | None, list[JsonObject]]:
    """The tables and views that Datasette lists, by heading, and each with a ``summary``.

    Datasette has already left out those that the user may not view. Empty tables are in a group
    of their own, whose heading is ``None``. Datasette does not count the rows of a view.
    """
    by_name = {item["name"]: item for item in tables}
    described = _describe_tables()
    others = {name: ("Other tables", "") for name in by_name if name not in described}
    groups: dict[str | None, list[JsonObject]] = {}
    for name, (heading, summary) in (described | others).items():
        if item := by_name.get(name):
            is_empty = item.get("count") == 0
            groups.setdefault(None if is_empty else heading, []).append(
                {**item, "summary": summary}
            )
    return groups


def choose_first_query(tables: Iterable[Mapping[str, Any]]) -> str:
    """The SQL with which the editor opens. A database can be without groups."""
    has_groups = any(table["name"] == "group_lives" and table.get("count") != 0 for table in tables)
    return _EPOCHS if has_groups else _FINDINGS
