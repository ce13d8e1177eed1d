"""Unpack the fixtures and build their databases, for the inspector's tests.

A fixture is a sample log directory below fixtures/. Results are cached for the whole test process,
so a test must not modify them.
"""

import atexit
import shutil
import sqlite3
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

import apsw

from cursus.evidence.directory import LogDirectory
from cursus.replay.plan import Plan
from cursus.replay.startup import plan
from inspect_db import fixtures, load

ROOT = Path(__file__).resolve().parents[2] / "fixtures"
FIXTURES = {fixture.name: fixture for fixture in fixtures.find(ROOT)}


def temporary_folder(prefix: str) -> Path:
    """Create a directory for cached files, which is removed when this process exits."""
    folder = mkdtemp(prefix=prefix)
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)


@cache
def log_dir(name: str) -> Path:
    """Return the log directory of the fixture ``name``."""
    return fixtures.materialise(FIXTURES[name], temporary_folder("cursus-database-"))


@cache
def database_of(name: str) -> Path:
    """Return the path of the database that is built from the fixture ``name``."""
    directory = log_dir(name)
    target = directory.parent / "broker.db"
    load.build(str(directory), str(target), load.BuildOptions(FIXTURES[name].as_of))
    return target


@cache
def plan_of_fixture(name: str) -> Plan:
    """Return the result of the startup check on the fixture ``name``."""
    with LogDirectory.at(str(log_dir(name))) as evidence:
        return plan(evidence, as_of=FIXTURES[name].as_of)


def rows(path: Path, sql: str, *values: object) -> list[tuple[object, ...]]:
    """Run a query with the standard library's ``sqlite3``, and return all rows."""
    connection = sqlite3.connect(path)
    try:
        return connection.execute(sql, values).fetchall()
    finally:
        connection.close()


def row_set(connection: apsw.Connection, sql: str) -> set[tuple[object, ...]]:
    """Return the rows of a query as a set."""
    return {tuple(row) for row in connection.execute(sql)}
