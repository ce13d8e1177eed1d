"""Stores as upstream Cursus and earlier releases leave them, for the tests of heuristics."""

from pathlib import Path

from cursus.broker.settings import Settings
from cursus.storage.log_settings import LogSettings

NO_CHECKSUMS = Settings(log=LogSettings(log_record_checksums=False))


def remove_checksums(log_dir: Path) -> None:
    for path in log_dir.glob("*/*.crc"):
        path.unlink()
