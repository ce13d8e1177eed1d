"""A database in Python: ``import inspect_db``."""

import os
from datetime import UTC, datetime
from pathlib import Path

import pytest
from support import database_help as help_

import inspect_db
from inspect_db.cli.program import run
from inspect_db.failure import Failure

NAME = "small-healthy"


def test_build_open_and_ask(tmp_path: Path) -> None:
    target = str(tmp_path / "a.db")
    log_dir = str(help_.log_dir(NAME))
    assert inspect_db.build(log_dir, target, records="internal").verdict == "starts_clean"
    with inspect_db.open(target, evidence=log_dir, attached={"older": target}) as database:
        assert database.judgement.verdict == "starts_clean"
        answer = database.query("unread", group="counter")
        assert answer.columns[:2] == ("group_name", "topic")
        assert [row["unread"] for row in answer.dicts()] == [5]
        moment = datetime(2026, 9, 8, 10, tzinfo=UTC)
        assert database.query("offsets_at", moment=moment, group=None).rows
        same = database.sql("select count(*) = (select count(*) from older.files) from files")
        assert same.rows == [(1,)]
        one = "select length(payload(file_id, position)) from records limit :limit"
        assert database.sql(one, limit=1).rows[0][0]


@pytest.mark.parametrize(
    ("name", "given"), [("no_such", {}), ("unread", {"topic": "orders"}), ("offsets_at", {})]
)
def test_what_cannot_be_asked_is_told(name: str, given: dict[str, str]) -> None:
    with inspect_db.open(str(help_.database_of(NAME))) as database, pytest.raises(Failure):
        database.query(name, **given)


def test_nothing_is_written() -> None:
    with inspect_db.open(str(help_.database_of(NAME))) as database, pytest.raises(Failure):
        database.sql("delete from files")


@pytest.mark.slow
def test_paths_of_any_bytes_and_kinds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    plain, odd = tmp_path / "a.db", tmp_path / os.fsdecode(b"a?\xff\n.db")
    inspect_db.build(help_.log_dir(NAME), plain, records="none")
    plain.rename(odd)
    with inspect_db.open(odd, attached={"older": str(odd)}) as database:
        assert database.sql("select count(*) > 0 from older.files").rows == [(1,)]
    assert run(["metadata", str(odd)]) == 0
    assert run(["build", str(help_.log_dir(NAME)), "-o", str(odd)]) == 1
    assert "a path in UTF-8" in capsys.readouterr().err


def test_unsigned_parameters_and_wrong_ones() -> None:
    with inspect_db.open(help_.database_of(NAME)) as database:
        assert database.sql("select :a", a=2**64 - 1).rows == [(str(2**64 - 1),)]
        for wrong in (-(2**64), object()):
            with pytest.raises(Failure):
                database.sql("select :a", a=wrong)
    with pytest.raises(Failure):
        database.sql("select 1")
