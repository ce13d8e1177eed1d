"""What `inspect-db metadata` prints works on the file as it is, and warns of what does not."""

import re
import sqlite3
from contextlib import closing

import pytest
from support import database_help as help_
from support.stored_databases import OLDER, SCHEMAS, stored_database

from inspect_db.datasette import metadata


def described(path):
    (found,) = metadata.build_metadata_file(str(path))["databases"].values()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("schema", SCHEMAS)
def test_every_query_runs_on_the_stored_schema(schema):
    path = stored_database(schema, OLDER)
    queries = described(path)["queries"]
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as file:
        answers = {
            name: file.execute(it["sql"], dict.fromkeys(re.findall(r":(\w+)", it["sql"]), ""))
            for name, it in queries.items()
        }
        refused = {name for name, it in answers.items() if it.description[0][0] == "message"}
        if schema >= 5:
            assert refused.isdisjoint({"query-transaction_history", "query-group_lives"})
            latest = file.execute("select at from events order by at desc limit 20").fetchall()
            assert [row[:1] for row in answers["query-timeline"]] == latest != []
            warned = "lacks initialisation" in queries["query-timeline"]["description_html"]
            assert warned == (schema < 7)


def test_the_descriptions_warn_of_filters_and_of_missing_notes():
    found = described(help_.database_of("small-healthy"))
    assert "can miss every row" in found["tables"]["records"]["description_html"]
    assert all(
        "has truncated the result" in it["description_html"] for it in found["queries"].values()
    )
