"""A note keeps to the group, topic or transactional ID that a join asks for, and misses none."""

import random
import sqlite3
from contextlib import closing

import pytest
from support import database_help as help_

import inspect_db
from inspect_db.schema import schema_objects
from inspect_db.sql.notes.table_limits import LIMITS
from inspect_db.sql.scope import read_statement_scope

#: For each field of a scope, its column and three tables. All also have the column ``revision``
#: in the model below.
MODELS = {
    "group": ("group_name", ("snapshots", "offset_history", "committed_offsets")),
    "topic": ("topic", ("snapshots", "offset_history", "topics")),
    "transaction": ("transactional_id", ("journal_frames", "transactions", "journal_frames")),
}


def test_the_first_query_of_the_readme_names_only_its_group():
    sql = """select epoch, type, max(revision)
        from lifecycle_epochs left join offset_revisions using (group_name, epoch)
        where group_name = 'counter' group by epoch"""
    with inspect_db.open(help_.database_of("small-healthy")) as database:
        (note,) = database.sql(sql).notes
    assert note.startswith('earlier revisions of group "counter" are no longer on disk')


@pytest.mark.parametrize(
    ("rest", "group"),
    [
        ("join group_lives using (epoch, group_name) where group_name = :name", "bound"),
        ("join group_lives l on l.group_name = s.group_name where l.group_name = 'a'", "a"),
        ("join main.group_lives as l on (l.group_name = s.group_name and s.group_name = 'a')", "a"),
        ("left outer join group_lives using (group_name) where s.group_name = 'a'", "a"),
        ("left join group_lives l using (group_name) where l.group_name = 'a'", "a"),
        ("join group_lives using (group_name) where ended is not null and group_name = 'a'", "a"),
        ('join group_lives using ("group_name") where "s"."group_name" = "order"', "order"),
        (", group_lives l where (l.epoch, l.group_name) = (s.epoch, s.group_name) and {a}", "a"),
        ("join events on who = group_name where who = 'a'", "a"),
        ("join snapshots t using (group_name) where {a}", "a"),
        ("join partitions using (topic) where {a}", "a"),
        ("join group_lives using (epoch) where {a}", None),
        ("join snapshots t using (topic) where {a}", None),
        ("join group_lives l on l.group_name > s.group_name where {a}", None),
        ("join group_lives l on {a} and l.group_name = 'b'", None),
        ("join group_lives l on l.group_name = s.group_name or 1 where {a}", None),
        ("join group_lives l on (l.group_name) || '' = (s.group_name) where {a}", None),
        ("left join group_lives l on l.group_name = s.group_name and {a}", None),
        ("right join group_lives l on l.group_name = s.group_name and {a}", None),
        ("full join group_lives l on l.group_name = s.group_name and {a}", None),
        ("join consumer_records using (file_id) where {a}", None),
        ("join my_view using (group_name) where {a}", None),
        ("join (select * from group_lives) using (group_name) where {a}", None),
        ("join group_lives using (group_name) where {a} union select 1 from snapshots", None),
        ("join group_lives using (group_name) where {a} and epoch in (select 1 from events)", None),
    ],
)
def test_a_join_selects_a_group_if_all_its_tables_keep_to_it(rest, group):
    sql = f"select 1 from snapshots as s {rest}".format(a="s.group_name = 'a'")
    assert read_statement_scope(sql, {"name": "bound"}).group == group


def make_join(rng, column, tables):
    """Return a random statement on two or three tables, which may be invalid."""
    aliases = "abc"[: rng.choice((2, 2, 3))]

    def make_conditions(known):
        def make_operand():
            return rng.choice([*(f"{it}.{column}" for it in known * 2), "'x'", "'x'", "'y'"])

        forms = (
            *("{} = {}",) * 12,
            *("({} == {})", "({}, 1) = ({}, 1)", "{} <> {}", "not {} = {}", "({} = {}) is null"),
            *("({} = {}) = 0", "0 between 0 and {} = {}", "{} = {} or a.revision = 1"),
            *(f"{column} = 'x'", "a.revision = b.revision", "b.revision is null"),
        )
        return " and ".join(
            rng.choice(forms).format(make_operand(), make_operand())
            for _ in range(rng.randint(1, 2))
        )

    sql = f"select * from {rng.choice(tables)} as a"
    for count, alias in enumerate(aliases[1:], 2):
        join = rng.choice((",", "join", "cross join", *["left join"] * 3, "full join"))
        on = f"on {make_conditions(aliases[:count])}"
        constraint = rng.choice((on, on, on, f"using ({column})", "using (revision)", ""))
        sql += f" {join} {rng.choice(tables)} {alias} {constraint}"
    return sql + rng.choice(("", *[f" where {make_conditions(aliases)}"] * 3))


@pytest.mark.parametrize("field", MODELS)
def test_the_rows_outside_the_scope_do_not_change_what_sqlite_returns(field):
    column, tables = MODELS[field]
    rng, narrowed = random.Random(1), 0
    rows = [(name, revision) for name in ("x", "y", "z", None) for revision in (1, 2, 3)]
    with closing(sqlite3.connect(":memory:")) as connection:

        def run(sql, contents):
            for table, kept in contents.items():
                connection.execute(f"create table if not exists {table} ({column}, revision)")
                connection.execute(f"delete from {table}")
                connection.executemany(f"insert into {table} values (?, ?)", kept)
            return sorted(map(repr, connection.execute(sql)))

        for _ in range(400):
            sql = make_join(rng, column, tables)
            if (name := getattr(read_statement_scope(sql, {}), field)) is None:
                continue
            whole = {table: rng.sample(rows, 7) for table in tables}
            try:
                expected = run(sql, whole)
            except sqlite3.OperationalError:  # an ambiguous column
                continue
            within = {table: [it for it in whole[table] if it[0] == name] for table in tables}
            assert run(sql, within) == expected, sql
            narrowed += 1
    assert narrowed > 20


@pytest.mark.parametrize("field", MODELS)
def test_a_table_whose_limit_depends_on_a_name_that_it_lacks_keeps_the_whole_note(field):
    column, (first, *_) = MODELS[field]
    for table in {table for limit in LIMITS if f":{field}" in limit.sql for table in limit.tables}:
        if {column, "who"}.isdisjoint(schema_objects()[table].columns):
            sql = f"select 1 from {first} as a, {table} where a.{column} = 'x'"
            assert getattr(read_statement_scope(sql, {}), field) is None, table


def test_a_group_does_not_hide_the_damage_of_a_topic_that_is_joined_to_it():
    with inspect_db.open(help_.database_of("damaged-missing-segment")) as database:
        ((group,),) = database.sql("""
            select min(group_name) from consumer_groups
            where topic not in (select topic from damage) and topic not glob '*[*]*'
        """).rows
        sql = "select count(*) from consumer_groups, records where group_name = :name"
        assert "may be incomplete" in " ".join(database.sql(sql, name=group).notes)
