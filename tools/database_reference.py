"""Generate the reference pages of the database from the schema and the queries."""

from collections.abc import Mapping
from itertools import groupby
from typing import Final

from inspect_db.pages.table_list import MAIN_TABLES, SUBJECTS
from inspect_db.schema import (
    PACKED_TABLES,
    SchemaObject,
    column_types,
    empty_database,
    schema_objects,
    schema_scripts,
)
from inspect_db.sql.catalogue import NamedQuery, named_queries
from inspect_db.sql.plain_statements import form_sql


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


_INTRODUCTION: Final = """\
`inspect-db build LOG_DIR -o DATABASE` makes this database. You can delete it and build it
again at any time. `.schema` in `sqlite3` shows the same descriptions as this page.
"""
_CONVENTIONS: Final = """\
## Terms and values

The descriptions use three terms for records that a consumer cannot get:

- *missing*: the record is not on the disk.
- *unreachable*: the record is on the disk, but an error comes before it in its file, so no
  broker reads it.
- *damaged*: the bytes cannot be decoded.

What to know about values:

- Times are text in UTC with nine digits of fraction, so they compare and sort as text.
- Columns of type `any` hold names or unsigned 64-bit numbers. Numbers above 2^63-1 are text of
  20 digits; they sort and compare correctly, but do not calculate with them. Names are text if
  they are valid UTF-8 without NUL, otherwise blobs.
- Yes and no are 1 and 0.
- A row of `records`, `snapshots`, or `lifecycle_records` exists even if a replay rejects the
  record. To leave out segments that are marked as deleted, add `state <> 'deleted'`.
- Snapshots of one group and topic are ordered by `epoch` and `revision`, never by time.

Tables whose names begin with an underscore serve the views and `build --update`, and may change.
"""


#: The ten tables and views that the page lists first. The browser begins with most of them too.
_MOST_USEFUL: Final = (*MAIN_TABLES, "records")


def _overview(objects: Mapping[str, SchemaObject]) -> list[str]:
    """Return a table of the most useful tables and views, each with its first sentence."""
    lines = ["## The most useful tables\n", "| Table or view | Content |\n|---|---|"]
    for name in _MOST_USEFUL:
        summary = objects[name].summary
        lines.append(f"| [`{name}`](#{name}) | {_cell(summary)} |")
    return [*lines, ""]


def schema_page(note: str) -> str:
    """The page that describes all tables, views and columns, grouped by subject."""
    objects = schema_objects()
    with empty_database() as connection:
        generated = "select name, type from pragma_table_xinfo(?) where hidden"
        types = {
            name: column_types(connection, name)
            | dict(list(connection.execute(generated, (name,))))
            for name in objects
        }
    lines = ["# Tables and views\n", note, _INTRODUCTION, *_overview(objects), _CONVENTIONS]
    for script, text in schema_scripts():
        shown = [item for item in objects.values() if f"create {item.type} {item.name} (" in text]
        if not shown:
            continue
        lines.append(f"## {SUBJECTS[script]}\n")
        for item in shown:
            lines.append(f"### `{item.name}`\n\n{item.comment}\n")
            lines.append("| Column | Type | Meaning |\n|---|---|---|")
            for column, meaning in item.columns.items():
                typed = item.type == "table" or item.name in PACKED_TABLES
                declared = types[item.name][column].lower() if typed else ""
                lines.append(f"| `{column}` | {declared} | {_cell(meaning)} |")
            lines.append("")
    return "\n".join(lines)


def _query(query: NamedQuery) -> list[str]:
    lines = [f"### `{query.name}`\n\n**{query.title}.** {query.question}\n"]
    lines.append(f"How to read it: {query.how_to_read}\n")
    if query.parameters:
        lines.append("| Parameter | Meaning | Default |\n|---|---|---|")
        for item in query.parameters:
            default = "required" if item.required else (item.default or "none")
            lines.append(f"| `{item.name}` | {_cell(item.help)} | {default} |")
        lines.append("")
    lines.append(
        f"<details><summary>SQL</summary>\n\n```sql\n{form_sql(query)}\n```\n\n</details>\n"
    )
    return lines


def queries_page(note: str) -> str:
    """The page that describes all named queries and shows their SQL, grouped by subject."""
    lines = [
        "# Named queries\n",
        note,
        "`inspect-db query DATABASE NAME -p parameter=value` runs one; `inspect-db queries`\n"
        "lists them. To run the SQL of a query with `--sql`, pass each of its parameters, and an\n"
        "empty text for one that you omit.\n",
    ]
    for occasion, queries in groupby(named_queries().values(), key=lambda item: item.occasion):
        lines.append(f"## {occasion[0].upper()}{occasion[1:]}\n")
        for query in queries:
            lines.extend(_query(query))
    return "\n".join(lines)
