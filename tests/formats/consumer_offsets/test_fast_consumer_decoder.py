"""The fast reader of consumer records gives the same value or error as the strict reader."""

import random
import re

import pytest

from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import fast_decoder
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.replay.rows import snapshot_runs

ITEMS = ",".join(f'{{"partition":{at},"offset":{at * 11}}}' for at in range(40))
TIME = '"timestamp":"2024-02-29T23:59:59.25Z"}'
SNAPSHOT = '{"version":1,"type":"offset_snapshot","group":"g\\u0026é","topic":"t","epoch":2,'
ORIGINALS = [
    f'{SNAPSHOT}"revision":7,"offsets":[{{"partition":0,"offset":5}},{{"partition":3,"offset":0}}],',
    f'{SNAPSHOT}"revision":7,"offsets":[{ITEMS}],',
    '{"version":1,"type":"group_registration","group":"g","topic":"t*","partition_count":4,"epoch":1,',
    '{"version":1,"type":"group_tombstone","group":"g","epoch":2,',
]
TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[0-9]+|.')
VALUES = [
    *("0", "-0", "-1", "1", "2", "01", "1.0", "1e0", "true", "null", "[]", "{}", "[null]", " "),
    *(str(2**bits + step) for bits in (63, 64) for step in (-1, 0)),
    *('""', '"\\ud800"', '"\\u0000"', '"\\/"', '"<"', '"\u2028"', '"\x7f"', '"\\b"', '"\udcff"'),
    *('"Version"', '"offset"', '"offsets"', '"initial_offsets"', '"revision"', '"group_tombstone"'),
    *(f'"{day}T00:00:00Z"' for day in ("1900-02-29", "2000-02-29", "0000-02-29", "2026-04-31")),
    *(f'"2026-01-01T{time}"' for time in ("00:00:60Z", "00:00:00.1234567891Z", "00:00:00Z\\n")),
]


def make_mutated_payload(rng: random.Random) -> bytes:
    tokens = TOKEN.findall(rng.choice(ORIGINALS) + TIME)
    for _ in range(rng.choice([0, 1, 1, 1, 2])):
        values = [at for at, token in enumerate(tokens) if token not in "{}[]:,"]
        at, kind = rng.choice(values), rng.randrange(5)
        if kind < 3:
            tokens[at] = rng.choice(VALUES)
        elif kind == 3:
            del tokens[at : at + rng.choice([1, 4, 10])]
        else:
            tokens[at:at] = tokens[at : at + rng.choice([1, 4, 10])]
    return "".join(tokens).encode("utf-8", "surrogateescape")


def decode_or_describe_error(read, payload: bytes) -> object:
    try:
        record = read(payload)
    except FormatError as error:
        return error.code, error.message, error.detail
    return record, record.timestamp_text


@pytest.mark.slow
@pytest.mark.parametrize("piece", [fast_decoder.PIECE_BYTES, 800])
def test_mutated_documents_read_the_same_both_ways(
    piece: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_decoder, "PIECE_BYTES", piece)
    rng, fast_path_count = random.Random(piece), 0
    key = consumer_records.decode((ORIGINALS[0] + TIME).encode()).key().encode()
    for _ in range(2000):
        payload = make_mutated_payload(rng)
        strict = decode_or_describe_error(consumer_records._decode_strictly, payload)
        assert decode_or_describe_error(consumer_records.decode, payload) == strict, payload
        fast_path_count += fast_decoder.read(payload) is not None
        valid = (
            isinstance(strict[0], consumer_records.ConsumerRecord)
            and strict[0].key().encode() == key
        )
        runs = snapshot_runs.compress_batch([0], [1], [0], [key], [payload]).runs()
        assert [(run.record(), run.time) for run in runs] == ([strict] if valid else []), payload
    assert 400 < fast_path_count < 1600


def test_a_large_snapshot_is_decoded_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_decoder, "PIECE_BYTES", 800)
    document = fast_decoder._read_in_pieces((ORIGINALS[1] + TIME).encode())
    assert [(item.partition, item.offset) for item in document.offsets] == [
        (at, at * 11) for at in range(40)
    ]


@pytest.mark.parametrize("year", [0, 1900, 2000, 2023, 2024])
def test_the_fast_reader_knows_the_calendar(year: int) -> None:
    for month in range(14):
        for day in (0, 1, 28, 29, 30, 31, 32):
            text = f'{ORIGINALS[3]}"timestamp":"{year:04}-{month:02}-{day:02}T00:00:00Z"}}'
            valid = isinstance(
                decode_or_describe_error(consumer_records._decode_strictly, text.encode())[0],
                consumer_records.ConsumerRecord,
            )
            assert (fast_decoder.read(text.encode()) is not None) == valid
