"""Look up what the release that built a migrated database did not record.

A migration cannot invent such data, so it leaves nulls or no rows, and says so in the table
``_unrecorded``. Code that would take the absence for a fact asks here, and never compares schema
versions. The scripts in ``migrations/`` name the subjects.
"""

from typing import Final

from inspect_db.schema import SqlConnection

OLD_VERDICT: Final = (
    "the release that built this database made fewer checks, so its verdict may miss problems. "
    "A current verdict needs a new build."
)
#: The descriptions of what is missing, by subject.
type Unrecorded = dict[str, list[str]]


def read_unrecorded(connection: SqlConnection, schema: str = "main") -> Unrecorded:
    """Return all that a database lacks. For a new build, that is nothing."""
    unrecorded: Unrecorded = {}
    sql = f'select subject, description from "{schema}"._unrecorded order by rowid'
    for subject, description in connection.execute(sql).fetchall():
        unrecorded.setdefault(subject, []).append(description)
    return unrecorded


def is_unrecorded(connection: SqlConnection, subject: str, schema: str = "main") -> bool:
    """Does the database lack the data of this subject?"""
    return subject in read_unrecorded(connection, schema)
