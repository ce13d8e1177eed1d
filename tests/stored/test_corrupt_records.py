"""A database of 0.33.0 lists its corrupt records as damage, just as a new one does.

The archive beside this file never changes. It has the directory ``logs``, and ``old.db``, which
0.33.0 has built from it. Each topic has a group, and records whose payloads were edited:

- ``few`` has four of them, and ``many`` more than its findings name.
- ``torn`` also ends within a record.
- ``zeroed`` has one before a zeroed record, and one after it.
"""

from pathlib import Path

from support.archives import unpack_tar

import inspect_db
from inspect_db.db.database import read_connection
from inspect_db.db.digest import table_digests

DAMAGE = [
    ("few", "corrupt", 1, 1, 1),
    ("few", "corrupt", 3, 4, 2),
    ("few", "corrupt", 9, 9, 1),
    ("many", "corrupt", 0, 1099, 1100),
    ("many", "corrupt", 1150, 1199, 50),
    ("torn", "corrupt", 2, 2, 1),
    ("torn", "damaged", 4, 4, 1),
    ("zeroed", "corrupt", 1, 1, 1),
    ("zeroed", "damaged", 4, 4, 1),
    ("zeroed", "unreachable", 5, 9, 5),
]


def describe(path):
    sql = "select topic, kind, first_offset, last_offset, records from damage order by 1, 3"
    with read_connection(str(path)) as connection:
        return (
            connection.execute(sql).fetchall(),
            connection.execute("select * from _group_totals").fetchall(),
            list(table_digests(connection)),
        )


def test_a_migration_and_an_update_give_the_digest_of_a_new_build(tmp_path):
    unpack_tar(Path(__file__).with_suffix(".tar.xz"), tmp_path)
    logs, new = tmp_path / "logs", tmp_path / "new.db"
    inspect_db.build(logs, new, jobs=1)
    expected = describe(new)
    assert expected[0] == DAMAGE
    assert describe(tmp_path / "old.db") == expected
    (logs / "few" / "partition_0.hwm").touch()  # so that the update has something to do
    inspect_db.build(logs, new, update=True, jobs=1)
    assert describe(new) == expected
