"""`fixture new`: any directory becomes a case, which can be reduced and redacted."""

from __future__ import annotations

import json
import lzma
import os
import random
import shutil
import struct
import subprocess
import tarfile
import zlib
from itertools import pairwise

import pytest
from support import database_help, private_directory
from support.private_directory import AS_OF, CANARY, KEYS, ORDERS, SNAPSHOTS, secret, traces

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats import record, timestamps
from inspect_db import fixtures, judging
from inspect_db.cli.program import run
from inspect_db.fixtures import redacted_files, redaction, reduction
from inspect_db.fixtures.checking import check
from inspect_db.fixtures.tree import modes_apply

JOURNAL = layout.JOURNAL
OFFSETS = layout.INTERNAL_TOPIC


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    return private_directory.write(tmp_path_factory.mktemp("written") / "logs")


@pytest.fixture
def logs(written, tmp_path):
    subprocess.run(["cp", "-a", written, tmp_path], check=True)
    return tmp_path / "logs"


def new(log_dir, *options, as_of=AS_OF):
    into = log_dir.parent / "cases"
    words = ["fixture", "new", log_dir, "one", "--into", into, "--as-of", as_of, *options]
    return run([str(word) for word in words]), into / "one"


def reviewed(folder):
    path = folder / "case.json"
    path.write_text(path.read_text().replace("DRAFT", "seen"))
    return folder


def copy_of(folder):
    return fixtures.materialise(fixtures.load(folder), folder.parent.parent / "copy")


def fault(log_dir):
    found = judging.judge(str(log_dir), as_of=timestamps.parse_typed(AS_OF))
    return found.verdict, [
        (f.code, f.path, f.position) for f in found.findings if f.severity != "info"
    ]


def frame_starts(path, trailer=0):
    data, found = path.read_bytes(), [0]
    while found[-1] < len(data):
        found.append(found[-1] + 4 + int.from_bytes(data[found[-1] :][:4], "big") + trailer)
    return found


def overwrite(path, position, data):
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)


def cut(name, count):
    return lambda logs: os.truncate(logs / name, (logs / name).stat().st_size - count)


def in_frame(name, number, position, data):
    def damage(logs):
        start = frame_starts(logs / name, 4 if name == JOURNAL else 0)[number]
        overwrite(logs / name, start + position, data)

    return damage


def appended(name, data):
    return lambda logs: overwrite(logs / name, (logs / name).stat().st_size, data)


def application_record_among_offsets(logs):
    path = max((logs / OFFSETS).glob("*.log"), key=lambda path: path.stat().st_size)
    number, offset = int(path.name.split("_")[1]), len(frame_starts(path)) - 1
    stray = record.Record(OFFSETS.encode(), number, offset, payload=secret("x"), key=CANARY)
    overwrite(path, path.stat().st_size, record.encode_frame(stray))


def unknown_journal_member(logs):
    payload = b'{"version":1,"note":{"id":"%s","%s":1},"transaction":null}' % (CANARY, CANARY)
    frame = struct.pack(">I", len(payload)) + payload + struct.pack(">I", zlib.crc32(payload))
    appended(JOURNAL, frame)(logs)


#: How to damage the directory, and the first finding that results.
DAMAGE = {
    "torn tail": (cut(ORDERS, 120), "torn_record_body"),
    "flipped length": (in_frame(ORDERS, 20, 1, b"\x10"), "corrupt_non_tail"),
    "longer length": (in_frame(ORDERS, 5, 2, b"\x10"), "record_trailing_bytes"),
    "zeros": (in_frame(ORDERS, 20, 0, bytes(512)), "record_length_invalid"),
    "foreign text": (in_frame(ORDERS, 20, 0, secret("text")), "record_length_invalid"),
    "text in a header": (in_frame(ORDERS, 20, 23, CANARY * 4), "record_field_truncated"),
    "wrong magic": (in_frame(ORDERS, 20, 4, CANARY), "unsupported_record_format"),
    "wrong offset": (in_frame(ORDERS, 20, 27, b"\x63"), "record_offset_not_contiguous"),
    "torn journal": (cut(JOURNAL, 500), "journal_frame_truncated"),
    "journal checksum": (in_frame(JOURNAL, 1, 30, secret("j")), "journal_frame_checksum_mismatch"),
    "journal length": (in_frame(JOURNAL, 2, 1, b"\x01"), "journal_corrupt_non_tail"),
    "journal member": (unknown_journal_member, "journal_transaction_missing"),
    "torn snapshot": (cut(SNAPSHOTS, 10), "snapshot_record_torn"),
    "torn key": (appended(KEYS, bytes(8) + b"\0\x40" + CANARY), "stream_keys_torn"),
    "manifest tail": (appended(layout.MANIFEST, secret("m")), "manifest_trailing_content"),
    "checkpoint": (appended("orders/partition_0.hwm", secret("h")), "hwm_checkpoint_invalid"),
    "lost records": (
        in_frame("orders/partition_0.hwm", 0, 0, b"45"),
        "hwm_checkpoint_ahead_of_log",
    ),
    "stray record": (application_record_among_offsets, "unversioned_record"),
}


def damaged(logs, kind):
    damage, code = DAMAGE[kind]
    damage(logs)
    found = fault(logs)
    assert found[1][0][0] == code
    return found


def test_a_default_broker_keeps_its_holes_and_modes(logs, capsys):
    (logs / ORDERS).chmod(0o440)
    status, folder = new(logs)
    assert status == 0
    assert "contains payloads" in capsys.readouterr().err
    assert (folder / fixtures.ARCHIVE).stat().st_size < 8192
    copy = copy_of(folder)
    unpacked = logs.parent / "tar"
    unpacked.mkdir()
    subprocess.run(["tar", "-xf", folder / fixtures.ARCHIVE, "-C", unpacked], check=True)
    for other in (copy, unpacked / "log_dir"):
        assert subprocess.run(["diff", "-r", logs, other], check=False).returncode == 0
        assert sum(path.stat().st_blocks for path in other.rglob("*")) * 512 < 1 << 20
    modes = [{p.relative_to(d): p.stat().st_mode for p in d.rglob("*")} for d in (logs, copy)]
    assert modes[0] == modes[1]


def test_a_hole_of_many_gigabytes_is_not_read(logs):
    os.truncate(logs / ORDERS, 1 << 35)
    status, folder = new(logs, "--reduce")
    assert status == 0
    assert check(reviewed(folder)).differences == ()


@pytest.mark.sample(every=1)
@pytest.mark.parametrize("name", ["shop-killed", "case-colliding-topics", "fifo-as-journal"])
def test_a_draft_passes_after_the_review(name, tmp_path):
    original = database_help.FIXTURES[name]
    _, folder = new(fixtures.materialise(original, tmp_path), as_of=original.case["as_of"])
    (only,) = check(folder).differences
    assert "is a draft" in only
    assert check(reviewed(folder)).differences == ()
    drafted = fixtures.load(folder).case["broker"]
    assert drafted["code"] == original.case["broker"]["code"]
    assert len(drafted.get("repairs", ())) == len(original.case["broker"].get("repairs", ()))


def test_many_findings_of_a_file_are_one_entry_with_a_count(tmp_path):
    _, folder = new(fixtures.materialise(database_help.FIXTURES["case-colliding-topics"], tmp_path))
    path = reviewed(folder) / "case.json"
    assert path.read_text().count('"count": 4\n') == 1
    path.write_text(path.read_text().replace('"count": 4\n', '"count": 3\n'))
    (only,) = check(folder).differences
    assert "found 4" in only


def test_a_running_broker_and_an_archive_are_sources(logs):
    with BlockingRuntime.start(str(logs)):
        status, folder = new(logs)
    assert (status, check(reviewed(folder)).differences) == (0, ())
    archive = shutil.move(folder / fixtures.ARCHIVE, logs.parent / "ticket.tar.xz")
    shutil.rmtree(folder)
    status, folder = new(archive)
    assert (status, check(reviewed(folder)).differences) == (0, ())


def test_nothing_is_written_into_the_log_directory(logs, capsys):
    assert run(["fixture", "new", str(logs), "one", "--into", str(logs / "cases")]) == 1
    assert "inside the log directory" in capsys.readouterr().err
    assert not (logs / "cases").exists()


# -- --reduce ----------------------------------------------------------------------------


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("kind", DAMAGE)
def test_a_reduced_case_has_the_same_fault(kind, logs):
    verdict, before = damaged(logs, kind)
    status, folder = new(logs, "--reduce", "--time-limit", 600)
    assert status == 0
    copy = copy_of(folder)
    found, after = fault(copy)
    assert (found, after[0][:2]) == (verdict, before[0][:2])
    assert {code for code, _, _ in after} <= {code for code, _, _ in before}
    files = [path for path in copy.rglob("*") if path.is_file()]
    assert len(files) <= 6  # the manifest, four logs of offsets, and a sign of the incident
    assert sum(path.stat().st_size for path in files) < 6000


def test_the_time_limit_leaves_a_case_with_the_fault(logs, monkeypatch, capsys):
    before = damaged(logs, "zeros")
    ticks = iter(range(0, 10**6, 100))
    monkeypatch.setattr(reduction, "time", type("Clock", (), {"monotonic": lambda: next(ticks)}))
    status, folder = new(logs, "--reduce")
    assert (status, fault(copy_of(folder))) == (0, before)
    assert "The time ran out" in capsys.readouterr().err


def test_without_a_fault_there_is_nothing_to_reduce(logs, capsys):
    status, folder = new(logs, "--reduce")
    assert (status, folder.parent.exists()) == (1, False)
    assert "no error and no warning" in capsys.readouterr().err


# -- --redact ----------------------------------------------------------------------------


def everything(folder, capsys):
    """All bytes and names of a case, and what the command printed."""
    parts = [text.encode() for text in capsys.readouterr()]
    for path in folder.rglob("*"):
        parts.append(os.fsencode(path.relative_to(folder)))
        if path.name == fixtures.ARCHIVE:
            parts.append(lzma.decompress(path.read_bytes()))
        elif path.is_file():
            parts.append(path.read_bytes())
    return b"\n".join(parts)


def test_the_search_of_these_tests_finds_the_canary(logs, capsys):
    _, folder = new(logs)
    assert len(traces(everything(folder, capsys))) >= 5


@pytest.mark.sample(every=2)
@pytest.mark.parametrize("kind", DAMAGE)
def test_no_canary_survives_and_the_fault_is_the_same(kind, logs, capsys):
    damaged(logs, kind)
    private_directory.add_leftovers(logs)
    before = fault(logs)
    status, folder = new(logs, "--redact")
    assert (status, traces(everything(folder, capsys))) == (0, [])
    copy = copy_of(folder)
    assert fault(copy) == before
    for path in copy.rglob("*"):
        assert (
            path.is_dir() or path.stat().st_size == (logs / path.relative_to(copy)).stat().st_size
        )


def test_random_damage_never_lets_a_canary_through(written):
    chance = random.Random(7)
    ways = {
        ORDERS: lambda files, data: files.segment(data, b"orders", 0),
        JOURNAL: redacted_files.FileRedactor.journal,
        SNAPSHOTS: redacted_files.FileRedactor.aggregate_snapshots,
        KEYS: redacted_files.FileRedactor.aggregate_keys,
        layout.MANIFEST: redacted_files.FileRedactor.manifest,
    }
    for _ in range(600):
        name = chance.choice(list(ways))
        data = bytearray((written / name).read_bytes()[:2000])
        at, length = chance.randrange(len(data)), chance.choice([1, 2, 7, 60, 300])
        data[at : at + chance.choice([0, length])] = chance.choice(
            [b"", bytes(length), chance.randbytes(length), b'"']
        )
        files = redacted_files.FileRedactor(redaction.Substitutes(), [b"orders"])
        redacted = ways[name](files, bytes(data))
        assert (len(redacted), traces(redacted)) == (len(data), []), (name, bytes(data))


def test_a_key_that_damage_has_moved_into_the_place_of_a_name_is_replaced():
    frame = record.encode_frame(record.Record(b"orders", key=CANARY))
    at = frame.index(CANARY) - 2
    moved = frame[:at] + b"\0\0" + frame[at:-2]
    assert record.decode(moved, 4).transactional_id == CANARY
    files = redacted_files.FileRedactor(redaction.Substitutes(), [b"orders"])
    assert not traces(files.segment(moved, b"orders", 0))


def test_equal_values_stay_equal_in_logs_and_journal(logs):
    _, folder = new(logs, "--redact")
    copy = copy_of(folder)
    data, starts = (copy / ORDERS).read_bytes(), frame_starts(copy / ORDERS)
    records = [record.decode(data, a + 4, b) for a, b in pairwise(starts)]
    keys = [item.key for item in records]
    assert (len(set(keys)), keys[3:]) == (3, keys[:-3])
    assert len({item.payload for item in records}) == 40
    in_log = record.decode((copy / "orders" / layout.segment_log(1, 0)).read_bytes(), 4).payload
    journal = (copy / JOURNAL).read_bytes()
    end = frame_starts(copy / JOURNAL, 4)[1] - 4
    assert journal[end : end + 4] == zlib.crc32(journal[4:end]).to_bytes(4, "big")
    staged = json.loads(journal[4:end])["transaction"]["messages"][0]["Message"]["Payload"]
    assert (staged.encode(), len(staged)) == (in_log, len(secret("staged")))
    assert fixtures.load(folder).case["redaction"]["names_that_remain"] == {
        "groups": ["billing"],
        "producers": ["till"],
        "topics": ["__consumer_offsets", "carts", "orders"],
        "transactional IDs": ["pay"],
    }


def test_a_value_that_survives_stops_the_case(logs, monkeypatch, capsys):
    monkeypatch.setattr(redacted_files.FileRedactor, "journal", lambda self, data: data)
    status, folder = new(logs, "--redact")
    assert (status, folder.parent.exists()) == (1, False)
    message = capsys.readouterr().err
    assert f"still occurs in {JOURNAL}" in message
    assert not traces(message.encode())


def test_a_key_that_is_part_of_a_name_gets_a_warning(logs, capsys):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group(f"for-{CANARY.decode()}-1", "orders", 2)
    assert new(logs, "--redact")[0] == 0
    message = capsys.readouterr().err
    name = f'"for-{CANARY.decode()}-1"'
    assert f"the names that remain contain 1 replaced value: see {name} (groups)" in message
    assert not traces(message.replace(name, "").encode())


@pytest.mark.parametrize("kept", [None, 16])
def test_a_known_name_in_damaged_bytes_gets_no_warning(kept, logs, capsys):
    name = "the-billing-service-1"
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group(name, "orders", 2)
    appended(ORDERS, b"\xff" * 9 + name.encode()[:kept])(logs)
    assert new(logs, "--redact")[0] == 0
    assert "the names that remain contain" not in capsys.readouterr().err


def test_a_fault_that_redaction_moves_is_still_a_case(logs, capsys):
    manifest = logs / layout.MANIFEST
    overwrite(manifest, manifest.read_bytes().index(b"delete") + 3, b"\0\0\1\2" * 20)
    ((code, path, before),) = fault(logs)[1]
    status, folder = new(logs, "--redact")
    assert status == 0
    cause = fixtures.load(folder).case["broker"]
    assert (cause["code"], cause["path"]) == (code, path)
    assert f"from byte {before:,} to byte {cause['position']:,}" in capsys.readouterr().err
    assert check(reviewed(folder)).passed


@pytest.mark.parametrize("later", ["manifest", "file name"])
def test_storage_of_a_later_release_is_refused(later, logs, capsys):
    if later == "manifest":
        path = logs / layout.MANIFEST
        path.write_text(path.read_text().replace('"version": 3', '"version": 4'))
    else:
        (logs / "carts/partition_0/partition_0_snapshots_v2.dat").write_bytes(secret("v2"))
    status, folder = new(logs, "--redact")
    assert (status, folder.parent.exists()) == (1, False)
    assert "a later release" in capsys.readouterr().err


def test_the_archive_names_no_owner(logs):
    _, folder = new(logs, "--redact")
    with tarfile.open(folder / fixtures.ARCHIVE) as packed:
        assert {(member.uname, member.uid) for member in packed} == {("", 0)}


# -- unreadable entries ------------------------------------------------------------------


@pytest.mark.parametrize("options", [(), ("--reduce", "--redact")])
@pytest.mark.parametrize("name", [ORDERS, "orders"])
def test_what_cannot_be_read_stays_unreadable(name, options, logs, capsys):
    (logs / name).chmod(0)
    with modes_apply():
        status, folder = new(logs, *options)
    (logs / name).chmod(0o700)
    assert status == 0
    assert "1 entry could not be read" in capsys.readouterr().err
    assert fixtures.load(folder).case["broker"]["code"] == "file_unreadable"
    assert check(reviewed(folder)).differences == ()
