"""Reading a salvage in blocks gives the same as reading it line by line."""

import asyncio
import json
import random
from base64 import b64encode
from hashlib import sha256
from itertools import chain

import pytest

from cursus.client.batches import Numbering, encode_columns
from cursus.restore import columns, source
from cursus.restore.source import LinesFile, RestoreError
from cursus.wire.batch import Batch, BatchHead, decode_batch, decode_head, encode_batch
from cursus.wire.columnar.records import read_records


def make_salvage_lines(seed):
    """The lines of a salvage, written without the project's encoder, and their records."""
    rng, lines, rows = random.Random(seed), [], []
    texts = [b"", b"plain", 'é"\\\n'.encode(), b"x" * 700, b"\xff\x00"][: rng.randint(2, 5)]

    def shown(value):
        return {"base64": b64encode(value).decode()} if b"\xff" in value else value.decode()

    for offset in range(200):
        value, key, kind, metadata = (rng.choice(texts) for _ in range(4))
        version = rng.choice([0, offset, 2**64 - 1])
        if seed % 2:
            kind, metadata, version = b"", b"", 0
        line = {"value": shown(value), "topic": "t", "partition": 0, "offset": offset}
        optional = {"key": shown(key), "event_type": shown(kind), "aggregate_version": version}
        line |= {name: it for name, it in (optional | {"metadata": shown(metadata)}).items() if it}
        lines.append(json.dumps(line, ensure_ascii=False, separators=(",", ":")).encode() + b"\n")
        rows.append((value, key, kind.decode("utf-8", "surrogateescape"), 0, version, metadata))
    return lines, rows


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(source, "_BLOCK_BYTES", 600)


@pytest.mark.slow
@pytest.mark.parametrize("edited_from", [0, 77, 200])
@pytest.mark.parametrize("seed", range(8))
def test_blocks_have_the_records_of_the_lines(seed, edited_from, tmp_path, monkeypatch):
    lines, rows = make_salvage_lines(seed)
    path = tmp_path / "t-0.jsonl"
    edited = [line[:-1] + b"\r\n" for line in lines[edited_from:]]
    path.write_bytes(b"".join(lines[:edited_from] + edited))
    if not edited:
        monkeypatch.delattr(source, "_group_into_blocks")  # such a file never needs the slow way
    blocks = list(LinesFile(path, ("t", 0), None, None).read_blocks())
    assert list(chain.from_iterable(block.rows for block in blocks)) == rows
    assert list(chain.from_iterable(block.offsets for block in blocks)) == list(range(200))
    assert b"".join(block.text for block in blocks) == b"".join(lines)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ('"","topic":"u","partition":0', "must name t"),
        ('"","topic":"t","partition":0,"schema_version":-1', "out of range"),
        (f'"","topic":"t","partition":0,"event_type":"{"é" * 40_000}"', "too long"),
        ('{"base64":"?"},"topic":"t","partition":0', "base64"),
    ],
    ids=["topic", "version", "length", "base64"],
)
@pytest.mark.parametrize("listed", [False, True])
def test_a_wrong_line_in_a_block_is_named(line, reason, listed, tmp_path):
    lines, _ = make_salvage_lines(1)
    lines[150] = f'{{"value":{line}}}\n'.encode()
    (tmp_path / "t-0.jsonl").write_bytes(b"".join(lines))
    digest = sha256(b"".join(lines)).hexdigest() if listed else None
    with pytest.raises(RestoreError, match=f"line 151: .*{reason}"):
        list(LinesFile(tmp_path / "t-0.jsonl", ("t", 0), None, digest).read_blocks())


@pytest.mark.slow
@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
@pytest.mark.parametrize("seed", range(8))
def test_every_field_of_a_listed_file_reaches_its_batch(seed, end, tmp_path):
    lines, rows = make_salvage_lines(seed)
    (path := tmp_path / "t-0.jsonl").write_bytes(b"".join(line[:-1] + end for line in lines))
    file = LinesFile(path, ("t", 0), 200, sha256(b"".join(lines)).hexdigest())
    log = source.SavedLog("t", 0, file, file)
    asyncio.run(log.scan([150], source.no_progress))
    assert (file.change, log.record_count, log.new_offsets) == (None, 200, {150: 150})
    sent, head, found = columns.Digests(), BatchHead(b"t", 0, "all"), []
    for block in log.read_sendable_blocks():
        sent.add(fields := columns.fields_from_block(block))
        found += decode_batch(bytes(encode_columns(fields, head, Numbering("p", 0, 1)))).records
    assert [
        (
            it.payload,
            it.key,
            it.event_type.decode("utf-8", "surrogateescape"),
            it.schema_version,
            it.aggregate_version,
            it.metadata,
        )
        for it in found
    ] == rows
    data, read = encode_batch(Batch(head, found)), columns.Digests()
    read.add(columns.fields_from_page(read_records(data, decode_head(data)[2], 200, head)[0]))
    assert read.result() == sent.result()
