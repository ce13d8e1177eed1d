"""Tell the user what ``--history`` has added to a database, and which backups it has left out."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator

from cursus.console.terminal import format_quantity
from inspect_db.schema import SqlConnection
from inspect_db.values import from_name


def list_history_notes(connection: SqlConnection) -> Iterator[str]:
    """Yield the warnings of a build with ``--history``. Backups with one reason share a warning."""
    rows = connection.execute("select backup, reason, unconfirmed from history_backups").fetchall()
    if not rows:
        yield "warning: --history has added nothing, because the series has no backup."
    left_out = defaultdict(list)
    for backup, reason, _ in rows:
        if reason is not None:
            left_out[from_name(reason)].append(from_name(backup))
    for reason, backups in left_out.items():
        yield f"warning: --history has left out {_name_backups(backups)}. The reason: {reason}."
    if doubtful := [from_name(backup) for backup, _, unconfirmed in rows if unconfirmed]:
        records = format_quantity(sum(row[2] for row in rows), "record")
        yield (
            f"note: no newer copy confirms {records} from {_name_backups(doubtful)}. A missed "
            "backup or a busy broker causes this, but so does a restore that has abandoned these "
            "commits. They are marked as unconfirmed, and prove no loss."
        )


def _name_backups(paths: list[str]) -> str:
    paths = sorted(paths, key=os.path.basename)  # in a series, the name is the time
    if len(paths) <= 2:
        return " and ".join(paths)
    return f"{len(paths)} backups, from {paths[0]} to {paths[-1]} (see the table history_backups)"
