"""Read the times of records for the campaigns' oracles: by the specification, and through SQL."""

import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from fastcrc.crc32 import iscsi as crc32c
from support.database_help import rows

import inspect_db
from campaigns.incidents.stores import find_slot
from cursus.catalogue.findings import FormatError
from cursus.formats.record import Record, decode


def split_frames(data: bytes) -> Iterator[bytes]:
    start = 0
    while start + 4 < (end := start + 4 + int.from_bytes(data[start : start + 4])) <= len(data):
        yield bytes(data[start:end])
        start = end


def read_times(files: Mapping[str, bytes]) -> Iterator[tuple[bytes, Record, int | None]]:
    """Yield the frame, the record and the second of each record before any damage in its log."""
    for name, data in files.items():
        for frame in split_frames(data) if re.search(r"_\d{20}\.log$", name) else ():
            try:
                record = decode(frame[4:])
            except FormatError:
                break
            slot = find_slot(files.get(f"{name[:-4]}.crc", b""), int(name[-24:-4]), record.offset)
            before, crc, second, guard = slot or (0, 0, 0, 0)
            is_intact = crc32c(frame, before) == crc and guard % 256 == len(frame) % 256
            yield frame, record, second if is_intact and second else None


def query_times(log_dir: Path, columns: str = "topic, partition, record_offset") -> dict:
    """Return ``records.appended_at`` in seconds since 1970, by these columns."""
    with tempfile.TemporaryDirectory() as name:
        inspect_db.build(log_dir, database := Path(name, "times.db"), payload_bytes=4096)
        found = rows(database, f"select {columns}, strftime('%s', appended_at) + 0 from records")
    return {row[:-1]: row[-1] for row in found}
