"""Replace outdated advice in the findings of a database that an earlier release built.

The verdict and the web pages call this module when they show a stored finding. The tables keep what
the earlier release wrote. But that advice can contradict the current recovery steps, and some of it
deletes data before anything has been saved.

The *advice* of a finding says what to do about it. A *clean bootstrap* empties the log directory
and starts the broker again. The table ``way_out`` has the recovery steps.
"""

from typing import Final

from cursus.catalogue import FINDINGS
from cursus.replay import release
from inspect_db.schema import SqlConnection

_DEFAULT_ADVICE: Final = (
    "Follow the recovery steps that `inspect-db verdict` prints for the whole log directory."
)

OUTDATED_STEPS_NOTE: Final = (
    "note: version 0.3.0 built this database, and its recovery steps are out of date. Keep the "
    "directory as it is, and run `inspect-db verdict` of this release on it."
)


def current_advice(code: str, stored_advice: str, schema_version: int) -> str:
    """Return the advice to show for a finding: the stored text, unless it is outdated."""
    if schema_version > 6:
        return stored_advice
    if schema_version == 6:
        # Versions 0.3.0 and 0.4.0 wrote this schema. Of their texts, only the two that 0.3.0 had
        # for older storage are outdated, and only those have these words.
        if "clean bootstrap" not in stored_advice:
            return stored_advice
        return release.OLDER_FORMAT if "bootstrap-plan" in stored_advice else release.OLDER_DAMAGE
    if stored_advice.startswith("Keep the directory as it is"):  # for storage of a later release
        return stored_advice
    return FINDINGS[code].action if code in FINDINGS else _DEFAULT_ADVICE


def has_outdated_steps(connection: SqlConnection) -> bool:
    """Return whether the database has the unsafe recovery steps of version 0.3.0.

    Those steps empty the directory before they restore anything.
    """
    sql = "select 1 from build, way_out where tool_version = '0.3.0'"
    return bool(connection.execute(sql).fetchall())
