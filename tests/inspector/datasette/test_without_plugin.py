"""What `inspect-db metadata` prints works on the file as it is, and warns of what does not."""

import re
import sqlite3
from contextlib import closing

import pytest
from support import database_help as help_
from support.stored_databases import OLDER, stored_database

from inspect_db.datasette import metadata
from inspect_db.load.migrate import migrate


def described(path):
    (found,) = metadata.build_metadata_file(str(path))["databases"].values()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("schema", [2, 8, 14])
def test_every_query_runs_on_a_migrated_database(schema, tmp_path):
    migrate(str(stored_database(schema, OLDER)), str(tmp_path / "new.db"))
    queries = described(tmp_path / "new.db")["queries"]
    with closing(sqlite3.connect(f"file:{tmp_path}/new.db?mode=ro", uri=True)) as file:
        del queries["query-journal_records"]  # schema 2 has not recorded them
        answers = {
            name: file.execute(it["sql"], dict.fromkeys(re.findall(r":(\w+)", it["sql"]), ""))
            for name, it in queries.items()
        }
        refused = {name for name, it in answers.items() if it.description[0][0] == "message"}
        assert refused == {"query-payload_search"}
        latest = file.execute("select at from events order by at desc limit 20").fetchall()
        assert [row[:1] for row in answers["query-timeline"]] == latest != []


def test_the_descriptions_warn_of_filters_and_of_missing_notes():
    found = described(help_.database_of("small-healthy"))
    assert "can miss every row" in found["tables"]["records"]["description_html"]
    assert all(
        "has truncated the result" in it["description_html"] for it in found["queries"].values()
    )
