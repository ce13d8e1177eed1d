"""Every named query runs as users run it: with its notes, and with the log directory as evidence.

``make dependencies`` repeats this with the lowest and the newest APSW, which brings its own SQLite.
A new query is covered at once, and a new parameter fails here until ``ARGUMENTS`` has a value.
"""

import pytest
from support import database_help as help_

import inspect_db
from inspect_db.sql.catalogue import named_queries

pytestmark = pytest.mark.slow

SAMPLE = "small-healthy"
#: The transaction "batch-2" was aborted, so only the journal has this key with this text.
ARGUMENTS = {
    **{"topic": "orders", "partition": 0, "group": "packing", "who": "packing"},
    **{"transaction": "batch-2", "key": "order-00390", "text": "slate"},
    **{"moment": "2026-09-08T11:00:00Z", "since": "2026-01-01", "until": "2030-01-01"},
    **{"limit": 5, "min_step": 1, "kind": "commit", "order": "oldest"},
}


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    path = tmp_path_factory.mktemp("every-query") / "a.db"
    inspect_db.build(help_.log_dir(SAMPLE), path, payload_bytes=4096, jobs=1)
    return path


@pytest.mark.parametrize("name", named_queries())
def test_a_query_runs_with_its_required_parameters_and_with_all(path, name):
    parameters, values = named_queries()[name].parameters, ARGUMENTS | {"backup": path}
    with inspect_db.open(path, help_.log_dir(SAMPLE)) as database:
        wide = database.query(
            name, **{it.name: values[it.name] for it in parameters if it.required}
        )
        narrow = database.query(name, **{it.name: values[it.name] for it in parameters})
    assert wide.columns == narrow.columns
    # Otherwise, the arguments no longer reach the searches, which use more of APSW than plain SQL.
    if name in {"payload_search", "journal_records"}:
        assert narrow.rows
    if name in {"payload_search", "records_of_key", "transaction_outcomes"}:
        assert any("the journal has" in note for note in narrow.notes)
