"""The campaign's adapter to the product: get the verdict on a directory, or start on it.

When a name in the product changes, only this module has to follow.
Directories are kept in memory (``campaigns.crash.memory``), where a start runs the same code.
"""

import json
import sys
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from campaigns.contradictions.scene import Files
from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.memory import ROOT, Leaf, MemoryFileSystem, Tree
from campaigns.crash.recording import NOON, SETTINGS, machine
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.storage.errors import StoreError
from inspect_db.__main__ import main as inspect_db
from inspect_db.incident import verdict

#: What the clock shows while a directory is judged and started.
NOW: Final = NOON + 3600 * 10**9
#: Of a broker on a disk: the smallest offset indexes that there are, since all is read back.
CONFIG: Final = {"log_index_size_bytes": 1 << 20}


@dataclass(frozen=True, slots=True)
class Start:
    """The result of a startup. ``verdict`` is the JSON of the startup check that it followed.

    ``files`` is the directory after the startup and before the shutdown. ``failure`` is the code
    with which the broker entered diagnostics mode, or the exception.
    """

    verdict: Mapping[str, Any]
    files: Files
    ready: bool
    failure: str | None


def _tree(files: Files) -> Tree:
    return {
        path: None if data is None else Leaf(data, mtime_ns=NOON) for path, data in files.items()
    }


def judge(files: Files) -> Mapping[str, Any]:
    """Return the verdict on a directory, as ``inspect-db verdict --json`` prints it."""
    system = MemoryFileSystem(clock=NOW)
    moment = machine(system).moment()
    return verdict.verdict_json(plan(MemoryEvidence(_tree(files)), SETTINGS.startup, moment))


def start(files: Files, then: Callable[[Any], None] = lambda _: None) -> Start:
    """Start a broker's storage. ``then`` is given the open storage, after ``files`` was taken.

    An exception that leaves the product is part of the answer.
    """
    system = MemoryFileSystem(_tree(files), clock=NOW)

    def left() -> Files:
        return {path: None if leaf is None else leaf.data for path, leaf in system.tree().items()}

    try:
        runtime = BlockingRuntime.start(ROOT, SETTINGS, machine(system))
    except Exception as error:  # whatever comes out of a start is a fault
        return Start(judge(files), left(), False, f"{type(error).__name__}: {error}")
    return _started(runtime, left, then)


def _started(
    runtime: BlockingRuntime, left: Callable[[], Files], then: Callable[[Any], None]
) -> Start:
    stopped = None if runtime.diagnostics is None else runtime.diagnostics.code
    with runtime:
        result = Start(verdict.verdict_json(runtime.plan), left(), runtime.ready, stopped)
        if runtime.ready:
            then(runtime.storage)
    return result


# -- on a disk -----------------------------------------------------------------------------


def read(log_dir: Path) -> Files:
    """Read a directory tree. Special files are represented by their mode."""
    found: Files = {}
    for path in log_dir.rglob("*"):
        plain = path.is_file() and not path.is_symlink()
        content = path.read_bytes() if plain else b"mode %o" % path.lstat().st_mode
        found[str(path.relative_to(log_dir))] = None if path.is_dir() else content
    return found


def command(log_dir: Path, as_of: str) -> tuple[int, Mapping[str, Any]]:
    """Exit code and JSON of ``inspect-db verdict``, for a broker with :data:`CONFIG`."""
    config = log_dir.parent / "config.json"
    config.write_text(json.dumps(CONFIG), "utf-8")
    options = ["--json", "--as-of", as_of, "--config", str(config)]
    arguments = ["inspect-db", "verdict", *options, str(log_dir)]
    output = TextIOWrapper(BytesIO(), "utf-8")
    with patch.object(sys, "argv", arguments), redirect_stdout(output):
        try:
            inspect_db()
            code: object = 0
        except SystemExit as end:
            code = end.code
    output.flush()
    return int(str(code or 0)), json.loads(output.buffer.getvalue())  # type: ignore[attr-defined]


def start_on_disk(log_dir: Path, as_of: str, then: Callable[[Any], None] = lambda _: None) -> Start:
    """As :func:`start`, on a real directory and at a given time, with the same configuration."""
    now = timestamps.parse(as_of) - timestamps.from_unix_ns(0)
    settings, clock = Settings.from_settings(CONFIG), replace(this_machine(), now_ns=lambda: now)
    runtime = BlockingRuntime.start(str(log_dir), settings, clock)
    return _started(runtime, lambda: read(log_dir), then)


# -- open storage ----------------------------------------------------------------------------


def log_end(storage: Any, topic: str, partition: int) -> int:
    return int(storage.partition(topic, partition).leo)


def transaction_state(storage: Any, name: str) -> str:
    return str(storage.transactions[name].state)


def publish(
    storage: Any, topic: str, partition: int, producer: str, sequence: int, epoch: int = 0
) -> str:
    """Publish one record of a producer: ``acknowledged``, or why it was refused."""
    item = Record(
        topic=topic.encode(),
        partition=partition,
        producer_id=producer.encode(),
        sequence=sequence,
        epoch=epoch,
        payload=b"again",
    )
    try:
        storage.publish(topic, partition, [item])
    except StoreError as error:
        return str(error)
    return "acknowledged"
