"""An empty ``incomplete_transactions`` says nothing about the records before the start of a log."""

import pytest
from msgspec.structs import replace

import inspect_db
from cursus import layout
from cursus.formats.metadata import manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import control_record

MARKER = control_record.commit_marker("transfer", 0, "t", 0)
PLAIN = Record(b"t", payload=b"v")


@pytest.mark.parametrize(
    ("log_start", "record", "findings", "notes"),
    [(10, MARKER, [("info", "t")], 1), (0, MARKER, [], 0), (10, PLAIN, [], 0)],
)
def test_a_shortened_log_of_transactions_gets_a_finding_and_a_note(
    log_start, record, findings, notes, tmp_path
):
    logs = tmp_path / "logs"
    (logs / "t").mkdir(parents=True)
    (logs / layout.MANIFEST).write_bytes(
        manifest.encode([manifest.TopicDefinition("t", 1, 1, 1, 1)])
    )
    frame = encode_frame(replace(record, offset=log_start))
    (logs / "t" / layout.segment_log(0, log_start)).write_bytes(frame)
    inspect_db.build(logs, tmp_path / "logs.db")
    with inspect_db.open(tmp_path / "logs.db") as database:
        sql = "select severity, path from findings where code = 'early_transactions_unchecked'"
        assert list(database.sql(sql).rows) == findings
        assert len(database.sql("select * from incomplete_transactions").notes) == notes
