"""Today's advice for a finding that an earlier release has stored.

The tables keep what that release wrote. But its advice can contradict today's way out, and some of
it deletes data before anything has been saved.
"""

from __future__ import annotations

from typing import Final

from cursus.catalogue import FINDINGS
from cursus.replay import release
from inspect_db.schema import Rows

_FOLLOW: Final = "Follow the way out that `inspect-db verdict` prints for the whole log directory."

OLD_WAY_OUT: Final = (
    "note: version 0.3.0 built this database, and its way out is out of date. Keep the directory "
    "as it is, and run `inspect-db verdict` of this release on it."
)


def current(code: str, stored: str, schema_version: int) -> str:
    """The advice for a finding, or the usual advice for its code."""
    if schema_version >= 6:
        # Only the advice for older storage has changed since version 0.3.0.
        if "clean bootstrap" not in stored:
            return stored
        return release.OLDER_FORMAT if "bootstrap-plan" in stored else release.OLDER_DAMAGE
    if stored.startswith("Keep the directory as it is"):  # for storage of a later release
        return stored
    return FINDINGS[code].action if code in FINDINGS else _FOLLOW


def has_old_way_out(rows: Rows) -> bool:
    """Version 0.3.0 stored a way out that empties the directory before it restores anything."""
    sql = "select 1 from build, way_out where tool_version = '0.3.0'"
    return bool(rows.execute(sql).fetchall())
