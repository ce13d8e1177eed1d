"""The fast reader of journal payloads agrees with the strict reader, and packing loses nothing."""

import re
from collections import Counter
from random import Random

import pytest
from support.journal_vectors import GOLDEN

from cursus.catalogue.findings import FormatError
from cursus.formats.json import canonical as canonical_json
from cursus.formats.metadata import journal

VERSION_SETS = (frozenset({1}), frozenset({1, 2, 3}))
LIMITS = [2**15, 2**32, 2**63, 2**64]
VALUES = [
    *(b"%d" % (sign * limit + step) for limit in LIMITS for sign in (1, -1) for step in (-1, 0)),
    *b"0 1 2 3 -1 -0 01 1.0 1e0 1E400 NaN true false null [] {} [null] [{}] [1]".split(),
    *rb'"" "1" "<" "\u003c" "\u003C" "\/" "\u0041" "\ud800" "\ud83d\ude00" "\u0000" "\x"'.split(),
    *b'"QQ==" "QR==" "QQ" "QQ=\\n=" "-_-_" "\xff" "\xed\xa0\x80" "\xe2\x80\xa8" "\x7f"'.split(),
    *b'"2026-02-30T00:00:00Z" "0000-01-01T00:00:00+01:00" "2026-09-14t08:30:00z"'.split(),
    *(b'{"a":1,"a":1}', b'{"b":1,"a":2}', b"9" * 5000, b"[" * 70 + b"]" * 70, b"[" * 5000),
]
#: A member whose value is not an object or an array.
MEMBER = re.compile(rb'("\w+":)("(?:[^"\\]|\\.)*"|[\w.+-]+)')
NAME = re.compile(rb'"\w+":')
STATE = journal.Transaction(
    id="a<b",
    producer="p\u2028é",
    revision=3,
    state="open",
    messages=[
        journal.StagedRecord(
            "t", 1, journal.Message(payload='"&\n', control_batch_key=b"\0\xff"), 7, True
        ),
        journal.StagedRecord(
            "u", 0, journal.Message(sequence=9, retry=True, control_batch_value=b"")
        ),
    ],
    offsets=[
        journal.StagedOffset("t", "g", "m", -1, 0, 5, 0),
        journal.StagedOffset("t", "g", "", 1, 1, 6, 2),
    ],
)


def load_payloads() -> list[bytes]:
    """The small payloads of all vectors, and one with every member that this broker writes."""
    payloads = set()
    for path in (GOLDEN / "journal").rglob("*.journal"):
        data = path.read_bytes()
        while data[4:].startswith(journal.PAYLOAD_START):
            length = int.from_bytes(data[:4], "big")
            payloads.add(data[4 : 4 + length])
            data = data[journal.OVERHEAD + length :]
    return [
        *sorted(item for item in payloads if len(item) < 2500),
        *[journal.encode_payload(STATE)] * 20,
    ]


def mutate(rng: Random, data: bytes) -> bytes:
    members = list(MEMBER.finditer(data))
    at = rng.randrange(len(data) + 1)
    if not members or rng.random() < 0.15:
        return data[:at] + rng.choice([b"", b" ", b'"', b",", b"}", b"\\"]) + data[at + at % 2 :]
    member, other = rng.choice(members), rng.choice(members)
    name = rng.choice(NAME.findall(data))
    replacement = rng.choice(
        [
            *[member[1] + rng.choice(VALUES)] * 6,
            member[1] + other[2],
            member[0] + b"," + member[0],
            member[0] + b"," + other[0],
            member[0] + b"," + name + rng.choice(VALUES),
            member[1].swapcase() + member[2],
            b'"\\u%04x' % member[1][1] + member[0][2:],
            b'"unknown":' + rng.choice(VALUES),
            b"",
        ]
    )
    after = data[member.end() :]
    return data[: member.start()] + replacement + (after if replacement else after.lstrip(b","))


def decode_or_describe_error(decode, data: bytes, versions: frozenset[int]) -> str:
    """The value or the error as text, in which 1 and True differ."""
    try:
        return repr(decode(data, versions=versions))
    except FormatError as error:
        return f"error {error.code} {error.message} {error.position} {error.detail}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_both_readers_give_the_same_value_or_error(seed: int) -> None:
    rng, originals, seen = Random(seed), load_payloads(), Counter()
    for _ in range(1000):
        data = rng.choice(originals)
        for _ in range(rng.choice([0, 1, 1, 1, 2])):
            data = mutate(rng, data)
        versions = rng.choice(VERSION_SETS)
        expected = decode_or_describe_error(journal.decode_strictly, data, versions)
        assert decode_or_describe_error(journal.decode, data, versions) == expected, data
        seen[journal._FAST_READER.read(data) is None, expected.startswith("error")] += 1
    assert len(seen) == 4, "each reader must see valid and invalid payloads"
    assert min(seen.values()) > 30


@pytest.mark.slow
@pytest.mark.parametrize(
    "member", [b"epoch", b"revision", b"SchemaVersion", b"ControlBatchVersion"]
)
def test_both_readers_agree_on_every_limit(member: bytes) -> None:
    for value in VALUES:
        data = re.sub(
            rb'(?<="%b":)\d+' % member, lambda _, v=value: v, journal.encode_payload(STATE)
        )
        assert decode_or_describe_error(
            journal.decode, data, VERSION_SETS[0]
        ) == decode_or_describe_error(journal.decode_strictly, data, VERSION_SETS[0])


def test_what_brokers_write_needs_no_strict_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(canonical_json, "parse")
    payload = journal.encode_payload(STATE)
    assert journal.decode(payload).transaction == STATE
    older = payload.replace(b'"EventID":"","PayloadDigest":"",', b"")
    assert older != payload
    assert journal.decode(older).transaction == STATE
    assert (
        journal.decode(b'{"version":3,"next_producer_epoch":0}', versions=VERSION_SETS[1]).watermark
        == 0
    )


def test_a_packed_state_is_the_same_state() -> None:
    packed = journal.pack_staged(STATE)
    assert (packed, repr(packed)) == (STATE, repr(STATE))
    assert packed.messages != STATE.messages[:1]
    assert (packed.messages[-1], packed.offsets[:1]) == (STATE.messages[-1], STATE.offsets[:1])
    assert journal.encode_frame(packed) == journal.encode_frame(STATE)
    assert journal.staged_size(packed.messages) == journal.staged_size(STATE.messages)
