"""Build a small log directory with the embedded engine, and take data away from it."""

import os
from pathlib import Path

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.formats.record import Record

#: Three records of :func:`build_orders` fill a segment.
SETTINGS = Settings.from_settings({"log_segment_bytes": 1024})


def build_orders(log_dir: Path, committed: int = 0) -> Path:
    """Write 9 records to the topic ``orders``, in segments that begin at 0, 3 and 6."""
    with BlockingRuntime.start(log_dir, SETTINGS) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        for _ in range(9):
            storage.publish("orders", 0, [Record(payload=b"x" * 200)])
        if committed:
            storage.register_group("billing", "orders", 1)
            storage.commit_offsets("billing", "orders", {0: committed})
    return log_dir


def segment(log_dir: Path, base: int, suffix: str = "log") -> Path:
    """The path of a file of a segment of ``orders``."""
    return log_dir / "orders" / f"partition_0_segment_{base:020}.{suffix}"


def cut(path: Path, count: int) -> None:
    """Remove the last ``count`` bytes of a file."""
    os.truncate(path, path.stat().st_size - count)


def set_checkpoint(log_dir: Path, offset: int) -> None:
    """Overwrite the high-watermark checkpoint of ``orders``."""
    (log_dir / "orders" / "partition_0.hwm").write_text(f"{offset}\n")
