"""The view `committed_records` has what a broker sends to a read-committed consumer."""

import shutil
import sqlite3
from contextlib import closing

import pytest
from support import database_help as help_
from support import stored_databases

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.partition.fetch import fetch
from cursus.formats.record import Record, decode

#: Directories with transactions on which a broker starts, and their committed records.
WITH_TRANSACTIONS = {
    "commit-lost-by-producers": 0,  # only the journal has its records
    "open-transaction-without-journal": 1,
    "shop-healthy": 52_100,
    "small-healthy": 2_544,
}


def received(log_dir):
    """What a broker sends from each partition."""
    with BlockingRuntime.start(str(log_dir)) as runtime:
        assert runtime.ready
        storage, found = runtime.storage, []
        for topic, number in storage.partitions:
            partition = storage._partition(topic, number)
            offset, limits = partition.log.log_start, {"max_records": 9999, "max_bytes": 1 << 20}
            while topic != "__consumer_offsets":
                got = storage.run(
                    fetch(partition, offset, storage.inner.decision, committed=True, **limits)
                )
                if not got.records:
                    break
                for run in got.runs:
                    data, start = run.data.tobytes(), run.start.tolist()
                    records = (decode(data, start[n] + 4, start[n + 1]) for n in range(len(run)))
                    found += [(topic, number, it.offset, it.payload) for it in records]
                offset = got.next
        return found


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_TRANSACTIONS)
def test_the_view_has_what_a_broker_sends(name, tmp_path):
    log_dir = shutil.copytree(help_.log_dir(name), tmp_path / "log", symlinks=True)
    inspect_db.build(log_dir, tmp_path / "a.db", payload_bytes=65535)
    sql = "select topic, partition, record_offset, cast(payload as blob) from committed_records"
    listed = help_.rows(tmp_path / "a.db", sql)
    ends = "select topic, partition, log_end from partitions"
    end = {row[:2]: row[2] or 0 for row in help_.rows(tmp_path / "a.db", ends)}
    assert len(listed) == WITH_TRANSACTIONS[name]
    sent = received(log_dir)
    # Records that the broker appends at startup are not in the log yet.
    assert sorted(listed) == sorted(it for it in sent if it[2] < end.get(it[:2], 0))


def test_a_payload_is_whole_text_or_bytes_or_null(tmp_path):
    payloads = ['{"é": 1}'.encode(), b"\xff", b"", b'{"long": "0123456789"}']
    with BlockingRuntime.start(str(tmp_path / "log")) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1})
        runtime.storage.publish("t", 0, [Record(payload=it) for it in payloads])
    inspect_db.build(tmp_path / "log", tmp_path / "a.db", payload_bytes=10)
    with inspect_db.open(tmp_path / "a.db") as database:
        answer = database.sql("select * from committed_records order by record_offset")
    assert [row["payload"] for row in answer.dicts()] == ['{"é": 1}', b"\xff", "", None]
    with inspect_db.open(tmp_path / "a.db", tmp_path / "log") as database:
        answer = database.sql("select payload from committed_records order by record_offset")
    assert answer.rows == [('{"é": 1}',), (b"\xff",), ("",), ('{"long": "0123456789"}',)]


@pytest.mark.parametrize("schema", stored_databases.SCHEMAS)
def test_older_databases_have_the_view(schema):
    name = stored_databases.DAMAGED
    sql = "select topic, partition, record_offset, key from committed_records order by 1, 2, 3"
    with inspect_db.open(stored_databases.stored_database(schema, name)) as database:
        found = database.sql(sql).rows
    assert found
    assert found == help_.rows(help_.database_of(name), sql)


@pytest.mark.slow
def test_the_payloads_of_schema_2_are_text(tmp_path):
    path = tmp_path / "old.db"
    path.write_bytes(stored_databases.content(2, stored_databases.OLDER))
    with closing(sqlite3.connect(path)) as old:
        old.executescript(
            "update build set payload_bytes = 9;"
            "update record_rows set payload_bytes = 7, payload = cast('{\"a\":1}' as blob)"
        )
    with inspect_db.open(path) as database:
        assert database.sql("select distinct payload from committed_records").rows == [('{"a":1}',)]
