"""An option of ``inspect_db.build`` means one thing, or raises before any file is written."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.arguments import ArgumentError
from inspect_db.failure import Failure


@pytest.fixture
def log_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with BlockingRuntime.start("logs") as runtime:
        runtime.storage.create_topic("t", {"partitions": 1})
    Path("broker.yaml").write_text("max_topics: 1")
    return "logs"


@pytest.mark.parametrize(
    ("options", "verdict"),
    [
        ({"config": "broker.yaml", "jobs": "1", "payload_bytes": "9", "records": "ALL"}, "refuses"),
        ({"as_of": datetime(2030, 1, 1, tzinfo=UTC), "hashes": "false"}, "starts_clean"),
    ],
)
def test_a_clear_option_applies(log_dir, caplog, options, verdict):
    assert inspect_db.build(log_dir, "logs.db", **options).verdict == verdict
    assert caplog.messages == []
    with inspect_db.open("logs.db") as database, pytest.raises(Failure, match=r"call sql\(\)"):
        database.query("select 1")


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("as_of", 1_800_000_000, "for a Unix time, pass datetime.fromtimestamp"),
        ("as_of", datetime(2030, 1, 1), "must be a datetime with a time zone"),
        ("config", "missing.yaml", "cannot be used"),
        ("config", "", "must be the path"),
        ("force", "never", "must be True or False"),
        ("jobs", "many", "must be a whole number from 1"),
        ("jobs", -1, "must be a whole number from 1"),
        ("payload_bytes", -1, "must be a whole number from 0"),
        ("payload_bytes", True, "must be a whole number from 0"),
        ("records", "some", 'must be "all", "internal" or "none"'),
        ("records", True, 'must be "all", "internal" or "none"'),
    ],
)
def test_an_unclear_option_raises(tmp_path, name, value, text):
    with pytest.raises(ArgumentError, match=f"^{name} .*{text}"):
        inspect_db.build(tmp_path, tmp_path / "logs.db", **{name: value})
    assert list(tmp_path.iterdir()) == []


def test_payloads_need_records(tmp_path):
    with pytest.raises(ArgumentError, match='records="none" and payload_bytes cannot'):
        inspect_db.build(tmp_path, tmp_path / "logs.db", records="none", payload_bytes=100)
    assert list(tmp_path.iterdir()) == []
