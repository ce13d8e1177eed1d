"""The stalls and notes of one group are found without reading the rows of all other groups."""

import sqlite3
from contextlib import closing

import pytest
from support.database_help import database_of

from inspect_db.pages.consumers.stalls import list_stalls
from inspect_db.sql.notes.table_limits import MISSING_COMMITS
from inspect_db.sql.scope import Scope

ADD_10000_GROUPS = """
insert into group_lives (group_name, epoch, state, commits)
with recursive n (n) as (select 1 union all select n + 1 from n where n < 10000)
select 'other-' || n, 1, 'over', 0 from n;

insert into _stalls
select group_name, 'orders', 0, 1, null, null, 1, 0 from group_lives
where group_name glob 'other-*';

analyze;
"""


def describe_missing_commits(connection, group):
    return MISSING_COMMITS.describe(connection, Scope(group=group))


class ServedConnection(sqlite3.Connection):
    """As in the browser, where the store's last event is looked up once for each file."""

    file_signature = "10000 groups"


@pytest.mark.parametrize("look_up", [list_stalls, describe_missing_commits])
def test_a_lookup_takes_fewer_steps_than_there_are_groups(look_up):
    with closing(sqlite3.connect(":memory:", factory=ServedConnection)) as connection:
        with closing(sqlite3.connect(database_of("small-healthy"))) as source:
            source.backup(connection)
        connection.executescript(ADD_10000_GROUPS)
        list_stalls(connection, "mailer")
        steps = []
        connection.set_progress_handler(lambda: steps.append(1), 1)
        assert look_up(connection, group="billing")
        assert len(steps) < 10_000
