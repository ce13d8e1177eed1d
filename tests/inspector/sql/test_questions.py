"""What an investigator asks, with the right answers: by the command, sqlite3 and Datasette."""

import json
import shutil
import sqlite3
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner
from support import question_help as help_
from support.browse_help import Site
from support.mutated import damage
from support.reference_parser import Directory
from support.reference_queries import ANSWERS

from inspect_db import load
from inspect_db.cli.program import cli
from inspect_db.sql.catalogue import named_queries

#: Small directories that the accidents happen to.
SMALL = (
    *("bad-restore", "group-topic-gone", "journal-older", "merge-leftover-overlap"),
    *("offset-goes-backwards", "open-transaction-without-journal", "producers-ahead"),
    *("recreated-group-wrong-order", "registration-lost-first-segment-missing"),
)
PARTS = 2


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(("name", "where"), help_.CASES)
def test_the_command_gives_the_right_rows(name: str, where: str) -> None:
    question = help_.QUESTIONS[name]
    parameters = question.parameters | (
        {"backup": str(help_.database(question.backup))} if question.backup else {}
    )
    words = [word for key, value in parameters.items() for word in ("-p", f"{key}={value}")]
    done = CliRunner().invoke(cli, ["query", str(help_.database(where)), name, *words, "--json"])
    if "the database has no group" in str(done.exception):  # no row, and the reason
        assert not question.answers[where]
        return
    assert done.exit_code == 0, done.output
    rows = [[row[column] for column in question.columns] for row in json.loads(done.stdout)]
    assert help_.unordered(question.listed(rows)) == help_.unordered(question.answers[where])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "where"), help_.CASES)
def test_plain_sqlite_gives_the_right_rows(name: str, where: str) -> None:
    question, query = help_.QUESTIONS[name], named_queries()[name]
    connection = sqlite3.connect(help_.database(where))
    connection.row_factory = sqlite3.Row
    if question.backup:
        connection.execute("attach ? as backup", (str(help_.database(question.backup)),))
    parameters = dict.fromkeys(help_.parameter_names(query.sql)) | question.parameters
    result = connection.execute(query.sql, parameters).fetchall()
    connection.close()
    rows = [[row[column] for column in question.columns] for row in result]
    assert help_.unordered(question.listed(rows)) == help_.unordered(question.answers[where])


@pytest.fixture(scope="module")
def served() -> Site:
    names = {where for name, where in help_.CASES if not help_.QUESTIONS[name].backup}
    return Site({name: help_.database(name) for name in sorted(names)})


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(
    ("name", "where"), [case for case in help_.CASES if not help_.QUESTIONS[case[0]].backup]
)
def test_datasette_gives_the_right_rows(served: Site, name: str, where: str) -> None:
    question = help_.QUESTIONS[name]
    parameters = {key: str(value) for key, value in question.parameters.items()}
    address = f"/{where}/query-{name}.json"
    document = served.get(address, params={"_shape": "objects", **parameters}).json()
    assert not document["truncated"]
    rows = [[row[column] for column in question.columns] for row in document["rows"]]
    assert help_.unordered(question.listed(rows)) == help_.unordered(question.answers[where])


@pytest.mark.parametrize("name", sorted(help_.QUESTIONS))
def test_each_question_is_one_short_statement(name: str) -> None:
    query = named_queries()[name]
    assert len(query.sql.splitlines()) <= 30
    assert ";" not in query.sql
    assert not {word for word in query.sql.split() if word.startswith("_")}, "a hidden table"


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(("name", "where"), help_.CASES)
def test_the_reference_implementation_gives_the_right_rows(name: str, where: str) -> None:
    question = help_.QUESTIONS[name]
    arguments = [
        Directory(help_.log_dir(value)) if key == "backup" else value
        for key, value in question.parameters.items()
    ]
    answer = ANSWERS[name](Directory(help_.log_dir(where)), *arguments)
    rows = [row[: len(question.columns)] for row in answer]  # a query can have further columns
    assert help_.unordered(question.listed(rows)) == help_.unordered(question.answers[where])


@pytest.mark.slow
@pytest.mark.parametrize("where", help_.QUESTIONS["unread"].answers)
def test_unread_counts_partitions_without_a_commit(where: str) -> None:
    columns = help_.QUESTIONS["unread"].columns
    done = CliRunner().invoke(cli, ["query", str(help_.database(where)), "unread", "--json"])
    rows = [[row[column] for column in columns] for row in json.loads(done.stdout)]
    wanted = ANSWERS["unread"](Directory(help_.log_dir(where)))
    assert help_.unordered(rows) == help_.unordered(wanted)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
def test_queries_match_the_reference_implementation_after_random_damage(
    part: int, tmp_path: Path, pytestconfig, campaign_seed: int
) -> None:
    """The database and plain loops over the bytes give the same rows, whatever happened."""
    seeds = range(campaign_seed, campaign_seed + pytestconfig.getoption("--accidents"))
    # These have repeated frames after damage, an unknown field in the manifest, a moved copy,
    # a producer ID that is not UTF-8, a lost log under a group's topic pattern, and a changed
    # partition number long after other damage.
    kept_seeds = (936_267_243, 936_267_305, 936_267_330, 399_602_050, 507_783_311, 507_783_429)
    for seed in list(dict.fromkeys([*seeds, *kept_seeds]))[part::PARTS]:
        dice = Random(seed)
        log_dir = tmp_path / f"{seed}" / "log_dir"
        shutil.copytree(help_.log_dir(dice.choice(SMALL)), log_dir)
        accidents = damage(dice, log_dir)
        target = tmp_path / f"{seed}.db"
        load.build(str(log_dir), str(target), load.BuildOptions(help_.AS_OF, payload_bytes=65_535))
        directory = Directory(log_dir)
        connection = sqlite3.connect(target)
        connection.row_factory = sqlite3.Row
        # The questions count a frame that repeats an offset after damage as damaged bytes. The
        # inspector keeps it as an unreachable record, because it can be the only right version.
        records_differ = any(it.repeats_after_damage for it in directory.segments)
        for name, question in help_.QUESTIONS.items():
            if question.backup or (records_differ and name != "damage"):
                continue
            sql = named_queries()[name].sql
            parameters = dict.fromkeys(help_.parameter_names(sql)) | question.parameters
            cursor = connection.execute(sql, parameters)
            rows = [[row[column] for column in question.columns] for row in cursor]
            wanted = ANSWERS[name](directory, *question.parameters.values())
            if name == "copies":  # the query puts the likely original first
                rows = [[*sorted(row[:2]), *row[2:]] for row in rows]
            assert help_.unordered(rows) == help_.unordered(wanted), (seed, name, accidents)
        connection.close()
