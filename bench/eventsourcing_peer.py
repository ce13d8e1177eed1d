"""The stores of the ``eventsourcing`` library, on SQLite and PostgreSQL, for ``streams``.

Both sync their log before a commit returns, as Cursus does. The benchmark calls their *recorders*,
which return stored events without decoding the payloads, as ``EventStore.read`` does.
"""

import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from uuid import UUID

from eventsourcing.persistence import StoredEvent
from eventsourcing.postgres import PostgresApplicationRecorder, PostgresDatastore
from eventsourcing.sqlite import SQLiteApplicationRecorder, SQLiteDatastore

_PAYLOAD: Final = b"x" * 78
_BATCH: Final = 10_000


class Recorder:
    """A store of the library. ``measure_server`` returns the CPU seconds of its server so far."""

    def __init__(self, recorder: Any, measure_server: Callable[[], float]) -> None:
        self._recorder = recorder
        self.measure_server = measure_server
        recorder.create_table()

    def fill(self, keys: Sequence[UUID], versions: int) -> None:
        """Insert the events in the order of ``aged_data.write_events``."""
        for version in range(1, versions + 1):
            for start in range(0, len(keys), _BATCH):
                self._insert(keys[start : start + _BATCH], version)

    def _insert(self, keys: Sequence[UUID], version: int) -> None:
        self._recorder.insert_events([StoredEvent(key, version, "Paid", _PAYLOAD) for key in keys])

    async def append(self, key: UUID, version: int) -> None:
        """Append one event durably."""
        self._insert([key], version)

    async def load(self, key: UUID) -> int:
        """Read an aggregate, and return its number of events."""
        return len(self._recorder.select_events(key))


@contextmanager
def open_sqlite(place: Path) -> Iterator[Recorder]:
    """Create a database in WAL mode."""
    datastore = SQLiteDatastore(str(place / "events.db"))
    try:
        with datastore.transaction(commit=False) as cursor:
            cursor.execute("pragma synchronous")
            assert cursor.fetchone()[0] == 2, "SQLite would not sync each commit"
        yield Recorder(SQLiteApplicationRecorder(datastore), lambda: 0.0)
    finally:
        datastore.close()


def find_pg_ctl() -> Path | None:
    """Find PostgreSQL on the ``PATH``, or where Debian installs it."""
    on_path = shutil.which("pg_ctl")
    return (
        Path(on_path)
        if on_path
        else max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
    )


@contextmanager
def open_postgres(place: Path) -> Iterator[Recorder]:
    """Start a server with the default settings on a free loopback port."""
    data = place / "postgres"
    data.mkdir()
    user = None
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        user = "nobody"
        place.chmod(0o755)
        shutil.chown(data, user)

    def run_pg_ctl(*words: str) -> None:
        command = [str(find_pg_ctl()), "-D", str(data), *words]
        subprocess.run(command, check=True, user=user, cwd=data, stdout=subprocess.DEVNULL)

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    run_pg_ctl("initdb", "-o", "-U bench -A trust -E UTF8")
    run_pg_ctl("start", "-l", "server.log", "-o", f"-h 127.0.0.1 -p {port} -k ''")
    try:
        pid = int((data / "postmaster.pid").read_text().split()[0])
        with PostgresDatastore("postgres", "127.0.0.1", port, "bench", "") as datastore:
            yield Recorder(PostgresApplicationRecorder(datastore), lambda: _measure_backends(pid))
    finally:
        run_pg_ctl("stop", "-m", "immediate")


def _measure_backends(pid: int) -> float:
    """Sum the CPU seconds of the processes that serve us, without vacuum and checkpoints."""
    nanoseconds = 0
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with suppress(OSError):  # it has ended
            if b"127.0.0.1" in Path(f"/proc/{child}/cmdline").read_bytes():
                nanoseconds += int(Path(f"/proc/{child}/schedstat").read_text().split()[0])
    return nanoseconds / 1e9
