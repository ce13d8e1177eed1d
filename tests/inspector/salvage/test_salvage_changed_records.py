"""Records that fail their checksums, in the directory and in backups, against what was written."""

import json
import os
import re
import shutil
import struct
from contextlib import suppress
from operator import eq

import pytest
from msgspec import structs
from support.rides import bill, copy, zero

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.catalogue.findings import FormatError
from cursus.formats.record import Record, decode
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

WRITTEN = {
    "rides": [f"ride-{number:02}" for number in range(80)],
    "payments": ["pay-0", "pay-1", "pay-2"],
    "carts": ["a1", "b1", "a2", "a3", "b2"],
    "prices": ["price-0", "price-4", "price-8", "price-9"],
}
OFFSETS = {"billing": {"rides": {0: 3}}, "notify": {"rides": {0: 42}}}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    root = tmp_path_factory.mktemp("shop")
    with BlockingRuntime.start(str(root / "logs")) as runtime:
        storage = runtime.storage
        special = {"carts": {"event_sourcing": True}, "prices": {"cleanup_policy": "compact"}}
        for topic in WRITTEN:
            storage.create_topic(topic, {"partitions": 1, **special.get(topic, {})})
        storage.publish("rides", 0, [Record(payload=it.encode()) for it in WRITTEN["rides"]])
        for group in OFFSETS:
            storage.register_group(group, "rides", 1)
        for ride in range(3):
            bill(storage, ride)
            storage.commit_offsets("notify", "rides", {0: 40 + ride})
        for it in map(str.encode, WRITTEN["carts"]):
            storage.append_event(
                "carts", 0, Record(key=it[:1], payload=it, aggregate_version=int(it[1:]))
            )
            storage.partition("carts", 0).roll()
        prices = [
            Record(key=b"%c" % key, payload=b"price-%d" % n) for n, key in enumerate(b"axxxbxxxcx")
        ]
        storage.publish("prices", 0, prices)
        storage.partition("prices", 0).roll()
        assert storage.compact("prices", 0).records_removed == 6
    for index in root.rglob("*.index"):  # spares hashing 10 MiB of zeros for each
        os.truncate(index, min(index.stat().st_size, 4096))
    back_up(str(root / "logs"), str(root / "monday"), lambda *_: None)
    return root


@pytest.fixture
def logs(shop, tmp_path):
    return copy(shop / "logs", tmp_path / "logs")


def locate(logs, text):
    """Return the path, start and end of the first frame that has ``text``."""
    path = next(it for it in sorted(logs.glob("*/*.log"), reverse=True) if text in it.read_bytes())
    data, start, end = path.read_bytes(), 0, 0
    while end <= data.index(text):
        start, end = end, end + 4 + int.from_bytes(data[end : end + 4])
    return path, start, end


def locate_fields(frame):
    """Return the last byte of each field, and of each value in a commit's JSON."""
    good, last_bytes = structs.astuple(decode(frame[4:])), {}
    for at in range(4, len(frame)):
        with suppress(FormatError):
            bad = structs.astuple(decode(frame[4:at] + bytes([frame[at] ^ 1]) + frame[at + 1 :]))
            last_bytes[tuple(map(eq, good, bad))] = at
    return [3, 7, *last_bytes.values(), *(it.start() for it in re.finditer(rb'\w"?[,}]', frame))]


def flip(path, position, mask=1):
    data = bytearray(path.read_bytes())
    data[position] ^= mask
    path.write_bytes(data)


def change(logs, text, mask=1):
    """Change the last byte of ``text``, and return its position."""
    path, _, _ = locate(logs, text)
    flip(path, position := path.read_bytes().index(text) + len(text) - 1, mask)
    return position


def read_values(folder):
    return {
        path.name.removesuffix("-0.jsonl"): [
            json.loads(it)["value"] for it in path.read_text().splitlines()
        ]
        for path in folder.glob("*-0.jsonl")
    }


def save(logs, *backups):
    shutil.rmtree(folder := logs.parent / "saved", ignore_errors=True)
    report = salvage_with_report(str(logs), str(folder), fill_from=list(map(str, backups)))
    return report, read_values(folder)


def without(value):
    return {topic: [it for it in values if it != value] for topic, values in WRITTEN.items()}


@pytest.mark.parametrize(
    "text",
    [b"ride-79", b"pay-0", b"pay-2", b"commit", b"a2", b"price-4", b'"offset":42', b'"notify"'],
)
@pytest.mark.slow
def test_no_flipped_field_is_saved_and_a_backup_mends_each(logs, shop, text, size):
    path, start, end = locate(logs, text)
    for position in [start + it for it in locate_fields(path.read_bytes()[start:end])][
        size(-1, 0) :
    ]:
        flip(path, position)
        report, values = save(logs, shop / "monday")
        assert (values, report.losses, report.has_all_positions) == (WRITTEN, (), True), position
        assert {it.group: it.offsets for it in report.groups if it.offsets} == OFFSETS, position
        report, values = save(logs)
        assert values == WRITTEN or (values == without(text.decode()) and report.losses), position
        assert {it.topic for it in report.groups} == {"rides"}, position
        assert all(
            it.offsets == OFFSETS.get(it.group, {}) for it in report.groups_with_exact_offsets
        ), position
        assert {it.offset for it in report.last_commits} <= {0, 3, 41, 42}, position
        if path.parent.name == "payments":  # the journal has a copy
            assert not report.losses, position
        flip(path, position)


def test_without_a_copy_only_that_offset_of_a_compacted_log_is_left_out(logs, tmp_path, capsys):
    change(logs, b"price-4")
    assert run(["salvage", str(logs), "-o", str(tmp_path / "saved")]) == 3
    text = " ".join("".join(capsys.readouterr()).split())
    assert "Left out 1 corrupt record of prices/0" in text
    assert "lost" not in text
    report, values = save(logs)
    assert values == without("price-4")
    assert read_values(tmp_path / "saved/doubtful") == {"prices": ["price-5"]}
    assert [(gap.first, gap.last) for it in report.partitions for gap in it.lost] == [(4, 4)]


def test_the_matching_backup_replaces_a_last_record(logs, shop, tmp_path):
    wrong, right = (copy(shop / "monday", tmp_path / name) for name in ("wrong", "right"))
    position = change(logs, b"ride-79")
    change(wrong, b"ride-79", 2)
    for path in (*wrong.glob("*/*.crc"), *(it / layout.CHECKSUM_LIST for it in (wrong, right))):
        path.unlink()
    assert save(logs, wrong)[1] == without("ride-79")
    report, values = save(logs, wrong, right)
    assert (values, report.complete) == (WRITTEN, True)
    choices = [(it.offset, it.position, it.backup_path, it.replaced) for it in report.differences]
    assert choices == [(79, position, str(right), True)]
    assert read_values(tmp_path / "saved/replaced") == {"rides": ["ride-78"]}


@pytest.mark.parametrize("unchecked", ["logs", "bad"])
def test_a_checksum_on_either_side_exposes_a_backup(logs, shop, tmp_path, unchecked):
    change(copy(logs, tmp_path / "bad"), b"ride-40")
    next((tmp_path / unchecked).glob("rides/*.crc")).unlink()
    back_up(str(tmp_path / "bad"), str(backup := tmp_path / "backup"), lambda *_: None)
    report, values = save(logs, backup)
    assert (values, report.complete) == (WRITTEN, True)
    assert [(it.offset, it.backup_is_wrong) for it in report.differences] == [(40, True)]
    assert read_values(tmp_path / "saved/differing") == {"rides": ["ride-41"]}
    zero(locate(logs, b"ride-40")[0], 5, 75)
    assert save(logs, backup)[1] == without("ride-40")


def test_a_record_with_a_repaired_length_is_checked(logs):
    path, start, _ = locate(logs, b"ride-40")
    flip(path, start + 2)
    report, values = save(logs)
    assert (values, report.partitions[-1].repaired, report.partitions[-1].unchecked) == (
        WRITTEN,
        (40,),
        (),
    )
    change_at = path.read_bytes().index(b"ride-40")
    flip(path, change_at)
    assert save(logs)[1] == without("ride-40")


def test_a_changed_epoch_does_not_discredit_the_journal(logs):
    path, _, _ = locate(logs, b"pay-2")
    flip(path, path.read_bytes().index(b"pay-2") - 5, 8)
    report, values = save(logs)
    assert (values, report.complete, report.has_all_positions) == (WRITTEN, True, True)


def read_slots(log_dir, topic):
    data = b"".join(path.read_bytes() for path in sorted(log_dir.glob(f"{topic}/*.crc")))
    return list(struct.iter_unpack(">III", data))


@pytest.mark.slow
def test_a_recovery_keeps_records_unchecked_at_their_offsets(logs, tmp_path, capsys):
    change(logs, b"ride-10")
    flip(next(logs.glob("rides/*.crc")), 12 * 50 + 8)
    change(logs, b"a2")  # a3 is held back
    locate(logs, b"b2")[0].with_suffix(".crc").unlink()
    new = tmp_path / "new"
    assert run(["recover", str(logs), "-o", str(new), "--allow-missing"]) == 0
    assert "The records at 2 offsets are lost" in capsys.readouterr().out
    report, values = save(new)
    assert values == without("ride-10") | {"carts": ["a1", "b1", "b2"]}
    unchecked = {it.topic: it.unchecked for it in report.partitions if it.unchecked}
    assert unchecked == {"carts": ((4, 4),), "rides": ((50, 50),)}

    (config := tmp_path / "off.yaml").write_text("log_record_checksums: false\n")
    assert run(["recover", str(new), "-o", str(tmp_path / "off"), "--config", str(config)]) == 0
    assert not read_slots(tmp_path / "off", "*")
