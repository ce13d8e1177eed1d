"""Write a log directory of any size, and damage a copy of it.

    victim = write(place / "intact", "ordinary", 2_000_000)
    damage(place / "intact", place / "damaged", victim, sectors=1)

The victim is the middle one of three segments, and has nearly all records of its partition.
"""

import mmap
import os
import random
import shutil
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench import index_data, older, verdict
from cursus import layout
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.segment import offset_index

PARTITIONS: Final = 4
SECTOR: Final = 4096
TOPIC: Final = "events"


def _ordinary(log_dir: Path, count: int) -> None:
    """Keyed records of 178 to 241 bytes, with text as their values."""
    (log_dir / TOPIC).mkdir(parents=True)
    declared = topic_manifest.TopicDefinition(TOPIC, 1, 1, PARTITIONS, 1)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([declared]))
    chance = random.Random(1)
    text = chance.randbytes(2048).hex().encode()
    for partition in range(PARTITIONS):
        head = b"CDM2" + struct.pack(">H6sI", 6, TOPIC.encode(), partition)
        with (log_dir / TOPIC / layout.segment_log(partition, 0)).open("wb") as log:
            for offset in range(count // PARTITIONS):
                size, at = 75 + chance.getrandbits(6), chance.getrandbits(11)
                body = head + struct.pack(">QH3sQQI", offset, 3, b"app", offset + 1, 0, size)
                body += text[at : at + size] + bytes(16) + b"\0\12key-%06d" % (offset % 50_000)
                log.write(struct.pack(">I", len(body) + 22) + body + bytes(22))


def _transactions(log_dir: Path, count: int) -> None:
    """A fortieth as many records, in transactions of two. The journal has all their commits."""
    verdict.write_journal(log_dir, verdict.transactions(count // 80, 100, 1), logs=True)


def _offsets(log_dir: Path, count: int) -> None:
    """A tenth as many records, and as many commits of 50 groups."""
    _ordinary(log_dir, count // 10)
    index_data.make_consumers(log_dir, 50, count // 500)


def _older(log_dir: Path, count: int) -> None:
    """Half as many unversioned records, in one partition."""
    older.write_log(log_dir, "unversioned", count // 2)


KINDS: Final[dict[str, Callable[[Path, int], None]]] = {
    "ordinary": _ordinary,
    "transactions": _transactions,
    "offsets": _offsets,
    "older": _older,
}


def write(log_dir: Path, kind: str, count: int) -> Path:
    """Write an intact directory of one of the :data:`KINDS`. Return the victim's relative path."""
    KINDS[kind](log_dir, count)
    folder = layout.INTERNAL_TOPIC if kind == "offsets" else "*"
    first, *others = sorted(log_dir.glob(f"{folder}/*.log"))
    for partition, path in enumerate(others, 1):
        _divide(path, partition, ())
    return _divide(first, 0, (0.01, 0.99))[1].relative_to(log_dir)


def _divide(path: Path, partition: int, cuts: tuple[float, ...]) -> list[Path]:
    """Begin a new segment after each of these fractions of a log, and write the offset indexes."""
    found, position, offset = [], 0, 0
    with path.open("rb") as whole, mmap.mmap(whole.fileno(), 0, prot=mmap.PROT_READ) as data:
        for cut in (*cuts, 1):
            start, base, indexed, entries = position, offset, position, []
            goal = cut * len(data)
            while position < goal:
                if position - indexed >= index_data.INDEX_INTERVAL:
                    entries.append((offset, position - start))
                    indexed = position
                position += 4 + int.from_bytes(data[position : position + 4])
                offset += 1
            index = path.with_name(layout.segment_index(partition, base))
            index.write_bytes(offset_index.encode(entries))
            found.append(path.with_name(layout.segment_log(partition, base)))
            if cuts:
                found[-1].unlink(missing_ok=True)
                with found[-1].open("wb") as log, memoryview(data)[start:position] as part:
                    log.write(part)
    return found


def damage(intact: Path, target: Path, victim: Path, *, sectors: int | None) -> None:
    """Copy a directory, and zero evenly spaced sectors of the victim. ``None`` removes it.

    The other files are hard links, so neither directory may be given to a broker.
    """
    shutil.copytree(intact, target, copy_function=os.link)
    (target / victim).unlink()
    if sectors is None:
        (target / victim).with_suffix(".index").unlink()
        return
    shutil.copyfile(intact / victim, target / victim)
    total = (target / victim).stat().st_size // SECTOR
    with (target / victim).open("r+b") as log:
        for number in range(1, sectors + 1):
            log.seek(total * number // (sectors + 1) * SECTOR)
            log.write(bytes(SECTOR))
