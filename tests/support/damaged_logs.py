"""Generate damaged segment files from a seed, for the tests of scanning and salvage.

The segments belong to partition 0 of ``orders``. They cover every record format and every kind of
damage.
"""

import struct

from cursus.formats.record import Record, encode_frame
from support import later_storage


def _text(value):
    return struct.pack(">H", len(value)) + value


def frame(form, offset, value=b"v", key=b"k", topic=b"orders", producer=b"app"):
    """``form`` is ``A``, a magic, or the number of optional groups of an unversioned record."""
    if form == "CDM2":
        return encode_frame(Record(topic, 0, offset, payload=value, key=key))
    if str(form).startswith("CDM"):
        return later_storage.frame(int(form[3]), topic, offset, value, key=key)
    body, value = _text(topic) + bytes(4), struct.pack(">I", len(value)) + value
    if form == "A":
        rest = _text(producer) + struct.pack(">Q", offset + 1) + value + _text(key) + bytes(8)
        body += struct.pack(">QI", 77, len(rest)) + rest
    else:
        body += struct.pack(">Q", offset) + _text(producer) + struct.pack(">QQ", 1, 2) + value
        groups = [bytes(16), _text(key), bytes(6), bytes(12), bytes(4), _text(b"id") + bytes(2)]
        body += b"".join(groups[:form])
    return struct.pack(">I", len(body)) + body


#: The forms of the consecutive parts of a log.
FORMATS = {
    **{name: [name] for name in ("CDM2", "CDM3", "CDM5", "CDM6", "A")},
    "B": [0],
    "unversioned": [5],
    "unordered": [2],
    "A and B": ["A", 0, "A"],
    "upgraded": [2, 5, "CDM2"],
    "later mixed": ["CDM2", "CDM6", "CDM4", "CDM2", "CDM5"],
}
#: Each kind gets the bytes of three frames, and returns what replaces them.
DAMAGE = {
    "zeros": lambda it, rng: _overwritten(it, bytes(rng.randrange(40, 150)), rng),
    "noise": lambda it, rng: _overwritten(it, rng.randbytes(rng.randrange(1, 150)), rng),
    "bit": lambda it, rng: _flipped(it, rng.randrange(8 * len(it))),
    "bit of a length": lambda it, rng: _flipped(it, rng.randrange(32)),
    "zeroed length": lambda it, rng: bytes(4) + it[4:],
    "zeroed head": lambda it, rng: bytes(rng.randrange(5, 50)).ljust(50, b"\1") + it[50:],
    "bytes removed": lambda it, rng: it[: rng.randrange(60)] + it[rng.randrange(60, 150) :],
    "bytes inserted": lambda it, rng: it[:45] + rng.randbytes(rng.randrange(1, 90)) + it[45:],
    "repeated": lambda it, rng: it + b"\0" * rng.randrange(2) + it,
    "cut and continued": lambda it, rng: it[: -rng.randrange(1, 60)],
    "other topic": lambda it, rng: b"?" * rng.randrange(2) + it.replace(b"orders", b"others"),
    "highest offset": lambda it, rng: b"\0" * rng.randrange(2) + _with_highest_offset(it),
    "unknown format": lambda it, rng: it[:4] + b"CDM8" + it[8:],
}


def _overwritten(data, new, chance):
    at = chance.randrange(max(len(data) - len(new), 1))
    return data[:at] + new + data[at + len(new) :]


def _flipped(data, bit):
    return data[: bit // 8] + bytes([data[bit // 8] ^ 1 << bit % 8]) + data[bit // 8 + 1 :]


def _with_highest_offset(data):
    at = data.index(b"orders") + 10
    return data[:at] + b"\xff" * 8 + data[at + 8 :]


def damaged_log(name, damage, chance, *, first=0, count=90, nested=0.3, times=4):
    """The bytes of a segment, and the number in its name, if its format has one.

    The share ``nested`` of the values consists of frames. Damage is in ``times`` places.
    """
    forms, offsets = FORMATS[name], list(range(first, count + first))
    if name == "unordered":
        offsets.sort(key=lambda offset: offset + chance.randrange(6))
    frames = []
    for at, offset in enumerate(offsets):
        form, value = forms[at * len(forms) // count], chance.randbytes(chance.randrange(90))
        if chance.random() < nested:
            start, inner = chance.choice([0, offset, 1000]), chance.choice([form, form, "CDM2"])
            value = b"".join(frame(inner, start + it) for it in range(chance.randrange(1, 5)))
        frames.append(frame(form, offset, value, chance.randbytes(chance.randrange(4))))
    for at in sorted(chance.sample(range(0, count - 3, 3), times), reverse=True):
        frames[at : at + 3] = [DAMAGE[damage](b"".join(frames[at : at + 3]), chance)]
    data = b"".join(frames)
    torn = chance.randrange(60) if times > 1 and chance.random() < 0.3 else 0
    return data[: len(data) - torn], 0 if forms[0] in {"A", 0} else None
