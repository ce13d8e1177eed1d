"""The records of older releases are read like current ones, and their damage is reported."""

import base64
import json
import random
import sqlite3
from collections import Counter, defaultdict
from contextlib import closing

import pytest
from support import older_storage
from support.damaged_logs import frame
from support.segment_scans import TUNINGS, Source, ref, scan_plain

import inspect_db
from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.evidence.scan.vectorized import scan_segment
from cursus.replay.startup import plan
from inspect_db.db.record_reader import EvidenceReader
from inspect_db.files.dump import Row, dump
from inspect_db.sql.functions import register

#: Findings about logs that say only which release wrote them.
HARMLESS = {"unsupported_record_format", "segment_name_not_canonical", "deleted_segment_leftover"}


def frames(form, offsets):
    return b"".join(frame(form, offset, b"value %03d" % offset) for offset in offsets)


def numbered_name(number):
    return f"partition_0_segment_{number}.log"


def base_offset_name(base):
    return f"partition_0_segment_{base:020d}.log"


def write_logs(tmp_path, files):
    (tmp_path / "logs" / "orders").mkdir(parents=True)
    for name, data in files.items():
        (tmp_path / "logs" / "orders" / name).write_bytes(data)
    return tmp_path / "logs"


def plan_startup(log_dir):
    with LogDirectory.at(str(log_dir)) as evidence:
        return plan(evidence)


def losses(log):
    return [item for item in log.findings if item.severity != "info" and item.code not in HARMLESS]


def database(log_dir):
    path = log_dir.parent / "logs.db"
    inspect_db.build(log_dir, path, payload_bytes=1 << 17)
    return closing(sqlite3.connect(path))


def dump_rows(path):
    rows = []
    dump(path, rows.append)
    return [row.values for row in rows if isinstance(row, Row)]


# -- the directories of real brokers ---------------------------------------------------------


def value_of(item):
    if "value_base64" in item:
        return base64.b64decode(item["value_base64"])
    if "value_prefix" in item:
        return item["value_prefix"].encode().ljust(item["size"], b"x")
    return item["value"].encode()


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("name", older_storage.NAMES)
def test_the_database_and_dump_have_what_the_broker_wrote(name, tmp_path):
    truth, log_dir = older_storage.read_truth(name), older_storage.unpack_log_dir(name, tmp_path)
    found = plan_startup(log_dir)
    assert found.verdict == "refuses"
    assert [losses(part.log) for part in found.partitions.values() if losses(part.log)] == []
    with database(log_dir) as db:
        assert db.execute("select * from damage").fetchall() == []
        rows = db.execute(
            "select topic, partition, record_offset, cast(coalesce(key, '') as blob), "
            "cast(payload as blob), path, state, transaction_marker from records "
            "where topic <> '__consumer_offsets' order by path, position"
        ).fetchall()
        ends = {
            row[:2]: row[2]
            for row in db.execute("select topic, partition, log_end from partitions")
        }
    in_files = [
        (item["offset"], item["key"], item["payload"])
        for path in sorted({row[5] for row in rows})
        for item in dump_rows(log_dir / path)
    ]
    assert in_files == [row[2:5] for row in rows]
    assert "unreachable" not in {row[6] for row in rows}
    stored = {row[:3]: row[3:5] for row in rows}
    assert len(stored) == len(rows)
    for place, served in truth["served_before_stop"].items():
        topic, partition = place.split("/")
        for item in served:
            assert stored[topic, int(partition), item["offset"]][1] == value_of(item)
            assert item["offset"] < ends[topic, int(partition)]
    values = defaultdict(list)
    for topic, _, _, key, value, _, _, marker in sorted(rows, key=lambda row: row[:3]):
        if marker is None and value.decode("latin-1") not in truth["not_committed"]:
            values[topic].append((key, value))
    for topic, items in truth["written"].items():
        wanted = [(item["key"].encode(), value_of(item)) for item in items]
        if name.startswith(("jan", "mar", "apr")):  # these builds did not store keys
            wanted = [(b"", value) for _, value in wanted]
            values[topic] = [(b"", value) for _, value in values[topic]]
        if name == "aug18-roll":  # retention and compaction have removed the others
            assert values[topic]
            assert values[topic] == [wanted[row[2]] for row in sorted(rows) if row[0] == topic]
        elif truth["topics"][topic].split()[0] == "partitions=1":
            assert values[topic] == wanted
        else:
            assert Counter(values[topic]) == Counter(wanted)


# -- columns and single records ---------------------------------------------------------------


def run_scan(scan, data, segment, **options):
    seen = []

    def visit(batch):
        seen.extend((batch.reachable, batch.estimated, item) for item in batch)

    return scan(Source(data), segment, visit, **options), seen


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("seed", range(60))
def test_columns_give_the_same_as_single_records(seed):
    chance = random.Random(seed)
    number = chance.choice([None, 0])
    forms = chance.choices([*range(7), "CDM2"] if number is None else ["A", "A", 0], k=2)
    topic = chance.choice([b"o", b"orders"])
    offsets = sorted(range(60), key=lambda offset: offset + seed % 2 * chance.randrange(6))
    parts = []
    for at, offset in enumerate(offsets):
        value = chance.choice([chance.randbytes(chance.randrange(90)), *parts[:1]])
        key, producer = (chance.randbytes(chance.randrange(4)) for _ in "kp")
        parts.append(frame(forms[at // 30], offset, value, key, topic, producer))
    whole = b"".join(parts)
    at = chance.randrange(len(whole))
    for data in (
        whole,
        whole[:at],
        whole[:at] + bytes(70) + whole[at + 70 :],
        whole[:at] + bytes([whole[at] ^ 1 << seed % 8]) + whole[at + 1 :],
    ):
        segment = ref(len(data), topic=topic.decode(), later_formats=True, number=number)
        expected = run_scan(scan_plain, data, segment)
        if data is whole and forms[0] != "CDM2":
            assert (expected[0].end, expected[0].record_count) == ("clean", 60)
        for tuning in (TUNINGS[0], TUNINGS[1 + seed % 4]):
            assert run_scan(scan_segment, data, segment, tuning=tuning) == expected


# -- damage -------------------------------------------------------------------------------------


def segments(form, count=3):
    return {numbered_name(n): frames(form, range(10 * n, 10 * n + 10)) for n in range(count)}


def zeroed(data):
    size = len(data) // 10
    return data[: 4 * size] + bytes(2 * size) + data[6 * size :]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["A", 0])
@pytest.mark.parametrize(
    ("which", "change", "code", "known", "count"),
    [
        (0, None, "segment_offsets_gap", 0, 20),
        (1, None, "segment_offsets_gap", 10, 20),
        (1, zeroed, "record_length_invalid", 14, 28),
        (0, lambda data: bytes(9) + data[9:], "record_length_invalid", 0, 29),
        (1, lambda data: data[:-5], "torn_record_body", 19, 29),
        (2, lambda data: data[:-5], "torn_record_body", 29, 29),
        (1, lambda _: b"", None, 10, 20),
    ],
)
def test_a_loss_is_reported_and_no_offset_is_wrong(
    tmp_path, form, which, change, code, known, count
):
    files = segments(form)
    data = files.pop(numbered_name(which))
    if change is not None:
        files[numbered_name(which)] = change(data)
    log_dir = write_logs(tmp_path, files)
    (loss,) = losses(plan_startup(log_dir).partitions["orders", 0].log)
    assert loss.code == (code or ("segment_ends_early" if form == "A" else "segment_offsets_gap"))
    with database(log_dir) as db:
        register(
            db,
            EvidenceReader(str(log_dir)),
            lambda name, call, n: db.create_function(name, n, call),
        )
        rows = db.execute(
            "select record_offset, payload, record_json(file_id, position) from records "
            "order by path, position"
        ).fetchall()
    offsets = [int(value.split()[1]) for _, value, _ in rows]
    if form == "A":
        offsets[known:] = [None] * (count - known)
    assert len(rows) == count
    assert [row[0] for row in rows] == [json.loads(row[2])["offset"] for row in rows] == offsets
    paths = [log_dir / "orders" / name for name in sorted(files)]
    assert [item["offset"] for path in paths for item in dump_rows(path)] == offsets


@pytest.mark.parametrize(
    ("files", "end", "expected"),
    [
        ({0: [1, 3, 5, 0, 2, 4]}, 6, []),
        ({0: [1, 3, 0], 3: [5, 2, 4]}, 6, []),
        ({0: [1, 0], 2: []}, 2, []),
        ({0: [1, 3, 5, 0, 4]}, 6, [("record_offset_not_contiguous", 2)]),
        ({0: [1, 3, 2]}, 4, [("segment_offsets_gap", 0)]),
        ({0: [1, 0, 1, 2]}, 3, [("record_offset_not_contiguous", None)]),
        ({0: [1, 0], 4: [5, 4]}, 6, [("segment_offsets_gap", 2)]),
        ({0: [1, 0], 4: []}, 2, [("segment_offsets_gap", 2)]),
        ({0: [1, 0, 2], 2: [2, 3]}, 4, [("segment_offsets_overlap", None)]),
    ],
)
def test_offsets_may_come_in_any_order_but_only_once(tmp_path, files, end, expected):
    log_dir = write_logs(
        tmp_path, {base_offset_name(base): frames(2, each) for base, each in files.items()}
    )
    log = plan_startup(log_dir).partitions["orders", 0].log
    assert [(item.code, item.lost and item.lost.first_offset) for item in losses(log)] == expected
    assert (log.log_start, log.log_end) == (0, end)
    assert log.record_count == sum(map(len, files.values()))


def test_the_records_after_a_partly_zeroed_first_record_are_found(tmp_path):
    first = frame(1, 0, b"x" * 100)
    data = first[:16] + bytes(len(first) - 16) + frames(1, range(1, 4))
    log_dir = write_logs(tmp_path, {base_offset_name(0): data})
    assert [item["offset"] for item in dump_rows(log_dir / "orders" / base_offset_name(0))] == [
        1,
        2,
        3,
    ]
    (loss,) = losses(plan_startup(log_dir).partitions["orders", 0].log)
    assert loss.code == "record_field_truncated"


@pytest.mark.parametrize("after", [range(20, 25), ()])
def test_an_upgrade_continues_in_the_file_with_base_zero(tmp_path, after):
    log_dir = write_logs(tmp_path, segments("A", 2) | {base_offset_name(0): frames(2, after)})
    log = plan_startup(log_dir).partitions["orders", 0].log
    assert losses(log) == []
    assert (log.log_start, log.log_end, log.next_offset) == (0, 20 + len(after), 20 + len(after))


@pytest.mark.parametrize(
    "files",
    [
        {numbered_name(0): frames("CDM2", range(3))},
        {base_offset_name(0): bytes(8) + frames("CDM2", range(3))[8:]},
        {base_offset_name(0): bytes(8) + frame("CDM2", 0, frame(2, 0))[8:] + frame("CDM2", 1)},
        {base_offset_name(0): frame("CDM2", 0) + bytes(8) + frame("CDM2", 1, frame(2, 1))[8:]},
    ],
)
def test_renamed_or_damaged_current_storage_is_not_older(tmp_path, files):
    found = plan_startup(write_logs(tmp_path, files))
    assert not [item for item in found.findings if "older_format" in item.detail]
    assert not [part for part in found.partitions.values() if part.log.layouts]


@pytest.mark.parametrize("name", [numbered_name(0), "partition_0_00000.log"])
def test_the_logs_of_the_first_builds_are_named_but_not_decoded(tmp_path, name):
    found = plan_startup(write_logs(tmp_path, {name: b"\0\0\0\5hello"}))
    assert [
        item.detail.get("older_name") for item in found.findings if item.path.endswith(name)
    ] == ["undecoded"]
    assert not found.partitions


def test_segment_numbers_are_not_offsets():
    assert layout.parse_numbered_segment("t/partition_2_segment_10.log") == (2, 10)
    assert layout.parse_numbered_segment(base_offset_name(0)) is None
    assert layout.parse_numbered_segment("partition_0_segment_01.log") is None
