"""Stores with and without record checksums. Those of upstream and of old releases have none.

This module reads checksum files and start records by docs/spec/segments.md, without the product's
code.
"""

import json
import random
import re
import struct

_FACTOR = 0x9E3779B97F4A7C15


def draw_checksums(seed: int) -> bool:
    """Does this seed have a store with checksums? This is independent of its other draws."""
    return random.Random(f"checksums {seed}").random() < 0.5


def without_checksums(files):
    return {name: file for name, file in files.items() if not name.endswith(".crc")}


def read_recorded_start(files, stem: str) -> int | None:
    """Return the offset at which a log should begin, unless its record is lost, cut or zeroed."""
    data = files.get(f"{stem}.start", [b""])[0]
    if not (match := re.fullmatch(rb"([^\0\n]+)\n[0-9a-f]{8}\n", data)):
        return None
    return max((it["end"] for it in json.loads(match[1]).get("removals", ())), default=0)


def is_checked(files, log: str, offset: int) -> bool:
    """Has this offset of the segment ``log`` a slot with a right guard?"""
    stem = log.removesuffix(".log")
    return bool(find_slot(files.get(f"{stem}.crc", [b""])[0], int(stem[-20:]), offset))


def find_slot(data: bytes, base: int, offset: int) -> tuple[int, int, int, int] | None:
    """Return the CRC before a slot and the slot's three fields, if its guard is right."""
    index = offset - base
    if data.startswith(b"CURSUS.CRC.PACK1"):
        entries = struct.iter_unpack(">6I", data[24 : len(data) // 24 * 24])
        slots = [entry[2:] for entry in entries if entry[0] == index]
    elif 0 <= index < len(data) // 12:
        slots = [struct.unpack_from(">I8x3I", bytes(12) + data, 12 * index)]
    else:
        return None
    for before, crc, second, guard in slots:
        mixed = (((before << 32 | crc) * _FACTOR + offset) * _FACTOR + second) * _FACTOR % 2**64
        if guard >> 8 == mixed >> 40 | 1:
            return before, crc, second, guard
    return None
