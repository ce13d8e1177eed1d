"""A note keeps to the group, topic or transactional ID that a join asks for, and misses none."""

import random
import sqlite3
from contextlib import closing

import pytest
from support import database_help as help_

import inspect_db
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
        ("""join group_lives using ("group_name") where "s"."group_name" = 'a'""", "a"),
        (", group_lives l where (l.epoch, l.group_name) = (s.epoch, s.group_name) and {a}", "a"),
        ("join events on who = group_name where who = 'a'", "a"),
        ("join snapshots t using (group_name) where {a}", "a"),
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
        ("join (group_lives join snapshots) using (epoch) where {a}", None),
        ("where {a} and exists (select 1 from group_lives where group_name = s.group_name)", "a"),
        ("where exists (select 1 from group_lives where s.group_name = 'a')", None),
        ("where {a} and epoch is not distinct from 1", "a"),
        ("where {a} and " + "(" * 2000, None),
        pytest.param("where {a} and " + "(" * 10_000 + "1" + ")" * 10_000, "a", id="deep"),
        pytest.param("where {a}" + " and group_name <> 'b'" * 10_000, "a", id="long"),
        pytest.param("where {a} and " + "(select " * 3000 + "1" + ")" * 3000, "a", id="selects"),
        pytest.param(", " + "(" * 3000 + "events" + ")" * 3000 + " where {a}", None, id="tables"),
        ("where {a} and window = 1 or 1", None),
        ("where case when end = 1 and {a} and 1 then 0 else 1 end", None),
        ("join group_lives window using (group_name) where window.group_name = 'a'", "a"),
        ("join events on who = group_name anti join group_lives l on {a}", None),
        ("where group_name not between 'a' and 'a' and group_name not like 'a'", None),
        ("join (select * from group_lives) using (group_name) where {a}", None),
        ("join group_lives using (group_name) where {a} union select 1 from snapshots", None),
        ("join group_lives using (group_name) where {a} and epoch in (select 1 from events)", None),
    ],
)
def test_a_join_selects_a_group_if_all_its_tables_keep_to_it(rest, group):
    sql = f"select 1 from snapshots as s {rest}".format(a="s.group_name = 'a'")
    groups = {scope.group for *_, scope in read_statement_scope(sql, {"name": "bound"}).reads}
    assert (groups.pop() if len(groups) == 1 else None) == group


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
            *("({} = {} or {} = {})", "{} in ({}, 'z')", "{} not in ('x', {})", "{} like 'X%'"),
            *("not ({} = {} and {} = {})", "{} between {} and {}", "{} is {}"),
            *("{} not between {} and {}", "{} not like 'X%'", "({}) = {}", "{} = {} < 1"),
            *(
                f"{test} (select s.{column} from {rng.choice(tables)} s where s.{column} = {{}})"
                for test in ("exists", "not exists", "{} in", "{} not in")
            ),
        )
        return " and ".join(
            rng.choice(forms).format(*(make_operand() for _ in range(4)))
            for _ in range(rng.randint(1, 2))
        )

    sql = f"select * from {rng.choice(tables)} as a"
    for count, alias in enumerate(aliases[1:], 2):
        join = rng.choice(
            (",", "join", "cross join", *["left join"] * 3, "full join", "right join")
        )
        on = f"on {make_conditions(aliases[:count])}"
        constraint = rng.choice((on, on, on, f"using ({column})", "using (revision)", ""))
        sql += f" {join} {rng.choice(tables)} {alias} {constraint}"
    return sql + rng.choice(("", *[f" where {make_conditions(aliases)}"] * 3))


@pytest.mark.parametrize("field", MODELS)
def test_the_rows_outside_the_scope_do_not_change_what_sqlite_returns(field):
    column, tables = MODELS[field]
    rng, narrowed = random.Random(1), 0
    rows = [(name, revision) for name in ("x", "y", "z", None) for revision in (1, 2, 3)]

    def is_asked(reads, table, name):
        scopes = (scope for _, read, scope in reads if read == table)
        names = [name] if name else ["x", "y", "z"]  # a scope has null if it has every name
        return any(it.select_names(field, names) == names for it in scopes)

    with closing(sqlite3.connect(":memory:")) as connection:

        def run(sql, contents):
            for table, kept in contents.items():
                connection.execute(f"create table if not exists {table} ({column}, revision)")
                connection.execute(f"delete from {table}")
                connection.executemany(f"insert into {table} values (?, ?)", kept)
            return sorted(map(repr, connection.execute(sql)))

        for _ in range(400):
            sql = make_join(rng, column, tables)
            reads = read_statement_scope(sql, {}).reads
            whole = {table: rng.sample(rows, 7) for table in tables}
            try:
                expected = run(sql, whole)
            except sqlite3.OperationalError:  # an ambiguous column
                continue
            within = {
                table: [row for row in whole[table] if is_asked(reads, table, row[0])]
                for table in tables
            }
            assert run(sql, within) == expected, sql
            narrowed += any(within[table] != whole[table] for _, table, _ in reads)
    assert narrowed > 40


def test_a_group_does_not_hide_the_damage_of_a_topic_that_is_joined_to_it():
    with inspect_db.open(help_.database_of("damaged-missing-segment")) as database:
        ((group,),) = database.sql("""
            select min(group_name) from consumer_groups
            where topic not in (select topic from damage) and topic not glob '*[*]*'
        """).rows
        sql = "select count(*) from consumer_groups, records where group_name = :name"
        assert "may be incomplete" in " ".join(database.sql(sql, name=group).notes)
