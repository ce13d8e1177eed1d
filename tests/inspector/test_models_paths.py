"""``models.engine`` opens exactly the file that it is given, and cannot write to it."""

import shutil
from pathlib import Path

import pytest
import sqlalchemy as sa
from support import database_help

from inspect_db import models


@pytest.mark.parametrize("name", ["b.db#old", "b.db?mode=rw", "ticket#4711/b.db", "b%2Edb", "é b"])
def test_an_engine_reads_the_named_file_and_never_writes(tmp_path: Path, name: str) -> None:
    (tmp_path / "b.db").write_bytes(b"another file")
    path = tmp_path / name
    path.parent.mkdir(exist_ok=True)
    shutil.copy(database_help.database_of("small-healthy"), path)
    before = sorted(tmp_path.rglob("*"))
    engine = models.engine(path)
    with engine.connect() as connection:
        assert connection.scalar(sa.text("select count(*) from build")) == 1
        with pytest.raises(sa.exc.OperationalError, match="readonly"):
            connection.execute(sa.text("delete from build"))
    engine.dispose()
    assert sorted(tmp_path.rglob("*")) == before
