"""Partitions and producer epochs are integers, which SQL can write as text or at their limits."""

import numpy as np
import pytest
import sqlalchemy as sa
from support.browse_help import Site
from support.database_help import rows
from support.growing_stores import Store

from cursus import layout
from cursus.formats.metadata import journal
from cursus.formats.record import Record
from inspect_db import models

LARGEST, SMALLEST = 2**63 - 1, -(2**63)


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    store = Store()
    store.add_topic("orders", 2)
    store.register("billing", "orders", 2)
    for epoch in (0, 1):
        store.run_transaction("writer", epoch, [epoch])
    store.commit("billing", "orders", [1, 1])
    store.append("orders", 0, Record(producer_id=b"last", sequence=1, epoch=LARGEST))
    for number in (SMALLEST, LARGEST):
        offset = journal.StagedOffset("orders", "billing", "member", 1, number, 1, 0)
        state = journal.Transaction(str(number), epoch=number, state="open", offsets=[offset])
        store.files[layout.JOURNAL] += journal.encode_frame(state)
    for number in (LARGEST, LARGEST + 1):
        store.files[f"orders/{layout.segment_log(number, 0)}"] = b""
        store.files[f"orders/{layout.hwm_file_name(number)}"] = b"0\n"
    return store.build(tmp_path_factory.mktemp("integers"))


@pytest.mark.parametrize(
    ("table", "column", "count"),
    [
        ("records", "producer_epoch", 3),
        ("transaction_partitions", "producer_epoch", 2),
        ("offset_history", "partition", 1),
        ("committed_offsets", "partition", 1),
    ],
)
def test_a_number_may_be_written_as_text(database, table, column, count):
    select = f"select count(*) from {table} where {column} ="
    assert rows(database, f"{select} '1'") == rows(database, f"{select} ?", "1") == [(count,)]
    assert len(Site({"a": database}).json(f"/a/{table}.json?{column}=1")["rows"]) == count


def test_a_number_of_numpy_finds_its_rows_on_any_engine(database):
    table = models.tables["committed_offsets"]
    engine = sa.create_engine(f"sqlite:///{database}", poolclass=sa.NullPool)
    with engine.connect() as connection:
        select = sa.select(table.c.partition).where(table.c.partition == np.int64(1))
        assert connection.execute(select).all() == [(1,)]


def test_numbers_at_the_edge_keep_their_values(database):
    def read_range(column, table):
        return rows(database, f"select min({column}), max({column}) from {table}")[0]

    assert read_range("producer_epoch", "records") == (0, LARGEST)
    assert read_range("log_epoch", "producers") == (0, LARGEST)
    for table in ("transactions", "journal_frames", "transaction_partitions"):
        assert read_range("producer_epoch", table) == (SMALLEST, LARGEST)
    assert read_range("partition", "staged_offsets") == (SMALLEST, LARGEST)
    assert read_range("partition", "files") == (0, "09223372036854775808")
