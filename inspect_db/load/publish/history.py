"""Count the records of ``__consumer_offsets`` that only an old database has, and prepare its copy.

The old database is ``main`` in each connection. It has the current schema, or is a migrated copy.
"""

from contextlib import closing
from typing import Final, NamedTuple

import apsw

from cursus.console.terminal import format_quantity
from cursus.host.private_files import create_private
from cursus.layout import INTERNAL_TOPIC
from inspect_db.db.database import connect_as_stored
from inspect_db.load.publish.additions import list_additions
from inspect_db.load.writer import open_for_writing, set_bulk_load_pragmas
from inspect_db.schema import expand, quote_name
from inspect_db.schema.coverage import has_backup_history, select_if_covered
from inspect_db.schema.unrecorded import is_unrecorded

#: The position in each file from which the new build has read other bytes. Comparing only the
#: records from there keeps an update independent of the length of the history. Reports have no
#: blocks, and a record can begin in the block before the changed one.
_CHANGED_TAILS: Final = f"""
select file_id, coalesce((
    select r.position from main._consumer_records as r
    where r.file_id = c.file_id and r.position <= c.changed order by r.position desc limit 1
), 0)
from (
    select f.file_id, min(b.position) as changed
    from main.files as f
    left join main._file_blocks as b using (file_id)
    where f.topic = '{INTERNAL_TOPIC}' and not exists (
        select 1 from new.files as g cross join new._file_blocks as n using (file_id)
        where (g.path, n.block, n.sha256) = (f.path, b.block, b.sha256)
    )
    group by f.file_id
) as c
"""
#: The files from which only the old build has taken these records, with ``--history``.
_CHANGED_BACKUP_FILES: Final = """
union all
select file_id, 0 from main._backup_files where digest not in (select digest from new._backup_files)
"""
_PAYLOAD_TABLES: Final = {"_record_rows", "staged_records"}
_RECORD_TABLES: Final = {*_PAYLOAD_TABLES, "_record_headers", "_later_records", "_record_runs"}


class LostHistory(NamedTuple):
    """How many ``commits``, and registrations or tombstones, other databases lack."""

    commits: int = 0
    lifecycle_records: int = 0

    def describe(self) -> str:
        """Name no cause, which can be compaction, damage or an unreadable file."""
        counts = zip(self, ("commit", "lifecycle record"), strict=True)
        lost = " and ".join(format_quantity(count, noun) for count, noun in counts if count)
        return f"{lost} that this build did not find in the log directory"


def count_lost_history(connection: apsw.Connection, *others: str) -> LostHistory:
    """Count what is neither in the attached database ``new`` nor in the ``others``."""
    # The time tells records apart after a clean bootstrap, where epochs and revisions begin again.
    identities = {
        "snapshots": ["revision", "committed_at"],
        "lifecycle_records": ["type", "written_at"],
    }
    shared_columns = ["group_name", "topic", "epoch"]
    # The digests of snapshots and of the blocks of files.
    has_current_digests = not is_unrecorded(connection, "digests")
    if has_current_digests:
        shared_columns.append("content")
    tails = _CHANGED_TAILS if has_current_digests else "select file_id, 0 from main.files"
    if has_backup_history(connection):
        tails += _CHANGED_BACKUP_FILES
    counts = []
    for table, columns in identities.items():
        is_same = " and ".join(f"n.{name} is o.{name}" for name in (*shared_columns, *columns))
        is_absent = " and ".join(
            f"not exists (select 1 from {it}.{table} as n "
            f"where {is_same} and @is_in_history(n.state))"
            for it in ("new", *others)
            if _has_history(connection, it)
        )
        sql = expand(
            f"with tails (file_id, position) as materialized ({tails}) "
            f"select total((select count(*) from main.{table} as o where o.file_id = t.file_id "
            "and o.position >= t.position and @is_in_history(o.state) "
            f"and {is_absent or 'true'})) from tails as t"
        )
        counts.append(int(connection.execute(sql).get) if _has_history(connection, "main") else 0)
    return LostHistory(*counts)


def _has_history(connection: apsw.Connection, schema: str) -> bool:
    sql = f"select count(*) from (select 1 from {schema}.lifecycle_records limit 1)"
    return bool(select_if_covered(connection, sql))


def read_stored_options(connection: apsw.Connection) -> tuple[str, int]:
    """The ``--records`` and ``--payload-bytes`` with which a database was built."""
    ((records, size),) = connection.execute("select records, payload_bytes from main.build")
    return str(records), int(str(size))


def copy_without_payloads(path: str, copy_path: str, *, with_records: bool) -> None:
    """Write the database as a build without ``--payload-bytes`` would have.

    No payload stays, whatever the options of the new build: retention may have removed its record,
    and the next build may omit it.
    """
    draft_path = f"{copy_path}-draft"
    for name in (draft_path, copy_path):
        create_private(name)
    with (
        closing(connect_as_stored(path)) as original,
        closing(open_for_writing(draft_path)) as draft,
    ):
        with draft.backup("main", original, "main") as backup:
            backup.step()
        set_bulk_load_pragmas(draft)  # the original may have brought a write-ahead log
        draft.set_progress_handler(lambda: False, 100_000)  # lets Python react to Ctrl-C
        # A user's trigger could prevent the changes below, and an index can need functions that
        # only its program has. The caller has made sure that a kept file has each trigger.
        for it in list_additions(draft):
            if it.kind in {"index", "trigger"}:
                draft.execute(f"drop {it.kind} {quote_name(it.name)}")
        listed = draft.execute("select name from sqlite_schema where type = 'table'")
        tables = {str(name) for (name,) in listed}
        if not with_records:
            for table in tables & _RECORD_TABLES:
                draft.execute(f"delete from {table}")
            draft.execute("update build set records = 'none'")
        for table in tables & _PAYLOAD_TABLES:
            draft.execute(f"update {table} set payload = null where payload is not null")
        draft.execute("update build set payload_bytes = 0")
        draft.execute("vacuum into ?", (copy_path,))  # free pages still have the old bytes
