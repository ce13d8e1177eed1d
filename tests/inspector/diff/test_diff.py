"""``inspect-db diff`` says "equal" only on proof, and names every difference."""

import json
import os
import random
import shutil
import subprocess
from dataclasses import replace

import msgspec
import pytest
from support import database_help as help_
from support import growing_logs, older_storage, stored_databases
from support.fixture_cases import as_ordinary_user, open_directory, tree  # noqa: F401
from support.sent_evidence import private, run_inspector, write_reports, write_tar  # noqa: F401

import inspect_db
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats import record
from cursus.formats.metadata import manifest as topic_manifest
from inspect_db import fixtures
from inspect_db.diff import compare, fingerprints, sides

HEALTHY = "small-healthy"
AS_OF = help_.FIXTURES[HEALTHY].as_of
ACTIVE = "orders/partition_0_segment_00000000000000000501.log"
CLOSED = "orders/partition_0_segment_00000000000000000166.log"


@pytest.fixture(scope="module", autouse=True)
def _made_outside_the_private_folder():
    help_.database_of(HEALTHY)


@pytest.fixture
def copy(tmp_path):
    return fixtures.materialise(help_.FIXTURES[HEALTHY], tmp_path)


def diff(a, b):
    return compare(str(a), str(b), AS_OF)


def list_messages(comparison, *subjects):
    return [item.message for item in comparison.changes if item.subject in subjects]


def build_database(log_dir, path, **options):
    inspect_db.build(log_dir, path, as_of=AS_OF, **options)
    return path


def change_last_payload_byte(log):
    """Returns the offset of the record."""
    at, item = next(each for each in growing_logs.frames(log)[5:] if len(each[1].payload) > 20)
    data = bytearray(log.read_bytes())
    data[data.index(item.payload, at) + len(item.payload) - 1] ^= 1
    log.write_bytes(data)
    return item.offset


@pytest.mark.slow
@pytest.mark.sample(every=5)
@pytest.mark.parametrize("name", help_.FIXTURES)
def test_every_fixture_equals_its_copy(name, tmp_path):
    other = fixtures.materialise(help_.FIXTURES[name], tmp_path)
    for path in other.rglob("*"):
        os.utime(path, (1, 1), follow_symlinks=False)
    comparison = diff(help_.log_dir(name), other)
    if name == "unreadable-segments" and os.geteuid() != 0:
        assert comparison.result == "undetermined"
    else:
        assert (comparison.result, comparison.changes, comparison.not_compared) == ("equal", (), ())


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(
    ("name", "first", "line"),
    [
        (
            "cut-at-4096",
            "torn_record_body in visits/",
            "visits/0 loses 14 records: offsets 58 to 71",
        ),
        ("length-bit-flip", f"corrupt_non_tail in {ACTIVE}", "orders/0 loses 1 record: offset 618"),
        (
            "missing-segment",
            "segment_offsets_gap",
            "orders/0 loses 160 records and 5 transaction markers: offsets 336 to 500",
        ),
        (
            "older-offsets",
            "committed_offset_out",
            "group billing goes back from 444 to 109 on payments/0",
        ),
        (
            "swapped-segments",
            "segment_first_offset",
            "only in B: offsets 170 to 504 of orders/1, unreachable",
        ),
        (
            "zero-sector",
            f"unsupported_record_format in {CLOSED}",
            "orders/0 loses 4 records: offsets 223 to 226",
        ),
    ],
)
def test_damage_comes_first_and_the_other_direction_mirrors_it(name, first, line):
    healthy, damaged = help_.log_dir(HEALTHY), help_.log_dir(f"damaged-{name}")
    there, back = diff(healthy, damaged), diff(damaged, healthy)
    assert there.changes[0].message.startswith(f"only in B: {first}")
    assert back.changes[0].message.startswith(f"only in A: {first}")
    assert line in [item.message for item in there.changes]
    assert sorted(repr((it.subject, it.key, it.a, it.b)) for it in there.changes) == sorted(
        repr((it.subject, it.key, it.b, it.a)) for it in back.changes
    )


@pytest.mark.slow
def test_one_changed_payload_byte_is_found(copy, capsys, private):  # noqa: F811
    offset = change_last_payload_byte(copy / CLOSED)
    before = tree(copy)
    code, out, _ = run_inspector(capsys, "diff", help_.log_dir(HEALTHY), copy, "--json")
    comparison = json.loads(out)
    assert (code, comparison["result"], comparison["not_compared"]) == (3, "different", [])
    records, file = comparison["changes"]
    assert (
        records["a"]
        == records["b"]
        == {"records": 1, "data_records": 1, "ranges": [[offset, offset]]}
    )
    assert file["key"] == {"path": CLOSED}
    assert tree(copy) == before


@pytest.mark.slow
def test_a_database_says_which_payloads_it_lacks(copy, tmp_path):
    healthy = help_.log_dir(HEALTHY)
    offset = change_last_payload_byte(copy / CLOSED)
    for size in (0, 10):
        comparison = diff(build_database(healthy, tmp_path / "a.db", payload_bytes=size), copy)
        assert [item.subject for item in comparison.changes] == ["file"]
        assert "the payloads of" in comparison.not_compared[0]
    comparison = diff(build_database(healthy, tmp_path / "a.db", records="none"), copy)
    assert comparison.not_compared == ("the records of orders/0: A was built with --records none",)
    whole = build_database(healthy, tmp_path / "a.db", payload_bytes=9999)
    for other in (copy, build_database(copy, tmp_path / "b.db", payload_bytes=5000)):
        comparison = diff(whole, other)
        assert list_messages(comparison, "records") == [
            f"orders/0 gets other content in 1 record: offset {offset}"
        ]
        assert not comparison.not_compared


@pytest.mark.slow
def test_digests_prove_that_archives_and_databases_are_equal(tmp_path, capsys, private):  # noqa: F811
    archive = write_tar(tmp_path / "a.tar", {"log": help_.log_dir(HEALTHY)})
    code, out, _ = run_inspector(capsys, "diff", help_.database_of(HEALTHY), archive)
    assert (code, out.split(":")[0]) == (0, "EQUAL")


@pytest.mark.slow
@pytest.mark.parametrize("schema", stored_databases.SCHEMAS)
def test_a_database_of_an_earlier_release(schema):
    old = stored_databases.stored_database(schema, stored_databases.DAMAGED)
    assert diff(old, help_.log_dir(stored_databases.DAMAGED)).result == "equal"
    comparison = diff(old, help_.log_dir(HEALTHY))
    assert list_messages(comparison, "records") == ["orders/0 gains 4 records: offsets 223 to 226"]


def test_a_restore_that_brings_back_a_topic_and_undoes_a_truncation(tmp_path):
    def write(name, topics):
        folder = tmp_path / name
        folder.mkdir()
        (folder / layout.MANIFEST).write_bytes(topic_manifest.encode([it for it, _ in topics]))
        for topic, count in topics:
            (folder / topic.name).mkdir()
            frames = (record.Record(topic.name.encode(), 0, at) for at in range(count))
            data = b"".join(map(record.encode_frame, frames))
            (folder / topic.name / layout.segment_log(0, 0)).write_bytes(data)
        return folder

    kept, gone = (topic_manifest.TopicDefinition(name, 1, 1, 1, 1) for name in ("kept", "gone"))
    closed = topic_manifest.Policy(auth_policy="acl", read_acl=("ann",))
    now = write("now", [(replace(kept, lifecycle_epoch=2, policy=closed), 0)])
    (now / "kept" / layout.LIFECYCLE_EPOCH).write_text("2\n")
    backup = write("backup", [(gone, 2), (kept, 30)])
    assert list_messages(diff(now, backup), "topic", "records") == [
        "topic gone appears",
        "topic kept: lifecycle_epoch goes back from 2 to 1, auth_policy changes from acl to open, "
        "read_acl changes from [ann] to [] (a truncation is undone)",
        "gone/0 gains 2 records: offsets 0 to 1",
        "kept/0 gains 30 records: offsets 0 to 29",
    ]
    stored = diff(build_database(now, tmp_path / "now.db"), backup)
    assert "read_acl changes from [ann] to []" in list_messages(stored, "topic")[1]


@pytest.mark.slow
def test_an_older_journal_shows_in_the_transactions(copy):
    (copy / layout.JOURNAL).unlink()
    known = help_.rows(help_.database_of(HEALTHY), "select transactional_id from transactions")
    comparison = [
        it for it in diff(help_.log_dir(HEALTHY), copy).changes if it.subject == "transaction"
    ]
    assert known
    assert [(it.key["transactional_id"], it.b) for it in comparison] == [
        (n, None) for (n,) in known
    ]


@pytest.mark.slow
def test_a_repeated_record_is_not_lost(copy):
    _, last = growing_logs.frames(copy / CLOSED)[-1]
    extra = copy / "orders" / layout.segment_log(0, last.offset)
    extra.write_bytes(record.encode_frame(last))
    assert not list_messages(diff(copy, help_.log_dir(HEALTHY)), "records")
    extra.write_bytes(record.encode_frame(msgspec.structs.replace(last, payload=b"other")))
    assert list_messages(diff(copy, help_.log_dir(HEALTHY)), "records") == [
        f"orders/0 gets other content in 1 record: offset {last.offset}"
    ]


@pytest.mark.slow
def test_groups_of_a_later_release_are_not_passed_over(copy):
    value = {"version": 4, "type": "group_lifecycle_snapshot", "group": "g", "epoch": 1}
    item = record.Record(layout.INTERNAL_TOPIC.encode(), payload=json.dumps(value).encode())
    (copy / layout.INTERNAL_TOPIC / layout.segment_log(0, 0)).write_bytes(record.encode_frame(item))
    note = "the groups and offsets that a later release wrote in B"
    assert note in diff(help_.log_dir(HEALTHY), copy).not_compared


@pytest.mark.slow
def test_parts_of_a_directory_are_never_equal_to_it(tmp_path, capsys):
    healthy, older = help_.log_dir(HEALTHY), help_.log_dir("damaged-older-offsets")
    inventory, records, orphans = write_reports(healthy, tmp_path / "reports")
    for part in (inventory, records, orphans, healthy / "orders", healthy / layout.INTERNAL_TOPIC):
        for other in (healthy, part):
            code, out, _ = run_inspector(capsys, "diff", part, other)
            assert (code, out.split(":")[0]) == (6, "UNDETERMINED"), out
    line = "group billing goes back from 444 to 109 on payments/0"
    assert line in list_messages(diff(inventory, older), "offset")
    comparison = diff(healthy / "orders", help_.log_dir("damaged-missing-segment"))
    assert list_messages(comparison, "records") == [
        "orders/0 loses 160 records and 5 transaction markers: offsets 336 to 500"
    ]


@pytest.mark.slow
def test_other_files_count_and_links_are_not_followed(copy, tmp_path):
    other = shutil.copytree(copy, tmp_path / "other")
    (copy / "notes\x1b").write_text("one")
    (other / "notes\x1b").write_text("two")
    assert "  notes\\x1b has the same size, but other content" in diff(copy, other).page()
    assert diff(build_database(copy, tmp_path / "a.db"), other).result == "undetermined"
    assert diff(build_database(copy, tmp_path / "a.db", hashes=True), copy).result == "equal"
    shutil.rmtree(copy / "orders")
    (copy / "orders").symlink_to(other / "orders")
    assert diff(copy, copy).result == "undetermined"
    assert not list_messages(diff(copy, other), "records", "topic")


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("path", [CLOSED, "orders", layout.JOURNAL, layout.INTERNAL_TOPIC])
def test_what_cannot_be_read_is_neither_equal_nor_lost(path, open_directory):  # noqa: F811
    a, b = (shutil.copytree(help_.log_dir(HEALTHY), open_directory / name) for name in "ab")
    for item in open_directory.rglob("*"):
        item.chmod(0o755)
    assert diff(a, b).result == "equal"  # this also loads the modules while they can be read
    (b / path).chmod(0)

    def check():
        comparison = diff(a, b)
        return [
            *(it.message for it in comparison.changes),
            comparison.result,
            comparison.not_compared[0],
        ]

    try:
        reason = f"the content of {path} in B: cannot be read: Permission denied"
        assert as_ordinary_user(check) == ["undetermined", reason]
    finally:
        (b / path).chmod(0o700)


@pytest.mark.parametrize("seed", range(20))
def test_windows_give_what_sets_give(seed, tmp_path, monkeypatch, campaign_seed):
    monkeypatch.setattr(fingerprints, "WINDOW", 15)
    monkeypatch.setattr(fingerprints, "MAX_RANGES", 6)
    chance, base = random.Random(seed + campaign_seed), (2**64 - 100) * (seed % 2)
    sides = []
    with (tmp_path / "a").open("w+b") as first, (tmp_path / "b").open("w+b") as second:
        prints = [fingerprints.Fingerprints(first), fingerprints.Fingerprints(second)]
        for into in prints:
            sides.append(set())
            in_order = sorted(chance.sample(range(0, 91, 10), 7))
            for start in chance.choices(range(91), k=12) if seed % 3 else in_order:
                chunk = [
                    (base + at, 2 * at + (chance.random() < 0.1)) for at in range(start, start + 10)
                ]
                into.add(*zip(*chunk, strict=True))
                sides[-1].update(chunk)
        comparison = fingerprints.compare(*prints)
    a, b = ({offset for offset, _ in side} for side in sides)
    different = {offset for offset, _ in sides[0] ^ sides[1]} & a & b
    for offsets, expected in (
        (comparison.only_a, a - b),
        (comparison.only_b, b - a),
        (comparison.different, different),
    ):
        firsts = sorted(at for at in expected if at - 1 not in expected)
        lasts = sorted(at for at in expected if at + 1 not in expected)
        assert offsets.ranges == [list(pair) for pair in zip(firsts, lasts, strict=True)][:6]
        assert (offsets.count, offsets.last) == (len(expected), max(expected, default=-1))


@pytest.mark.slow
def test_offsets_that_are_unknown_after_a_loss_are_not_named(tmp_path):
    a, b = (older_storage.unpack_log_dir("v010-clean", tmp_path / name) for name in "ab")
    (b / "clicks/partition_0_segment_12.log").unlink()
    assert list_messages(diff(a, b), "records") == ["clicks/0 loses 10 records: offsets 120 to 129"]
    for logs in (a, b):
        (logs / "clicks/partition_0_segment_3.log").unlink()
    comparison = diff(a, b)
    assert (comparison.result, list_messages(comparison, "records")) == ("different", [])
    assert any("offsets are unknown" in text for text in comparison.not_compared)


@pytest.mark.parametrize("change", ["retention", "compaction"])
def test_a_segment_that_goes_during_the_comparison_leaves_the_rest(change, tmp_path, monkeypatch):
    logs, open_files = tmp_path / "logs", sides.open_directory

    def open_after_change(location):
        if location.path == str(logs):
            (logs / "new").write_bytes(first.read_bytes()[:10])
            (logs / "new").rename(first) if change == "compaction" else first.unlink()
        return open_files(location)

    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("rides", {"partitions": 1})
        runtime.storage.publish("rides", 0, [record.Record(payload=b"old")] * 2)
        subprocess.run(["cp", "-a", logs, tmp_path / "backup"], check=True)
        for _ in range(2):
            runtime.storage.publish("rides", 0, [record.Record(payload=b"new")] * 3)
            runtime.storage.partition("rides", 0).roll()
        first = logs / "rides" / layout.segment_log(0, 0)
        monkeypatch.setattr(sides, "open_directory", open_after_change)
        comparison = diff(tmp_path / "backup", logs)
    assert list_messages(comparison, "records") == ["rides/0 gains 3 records: offsets 5 to 7"]
    assert [it for it in comparison.not_compared if "rides" in it] == [
        f"offsets 0 to 4 of rides/0: rides/{first.name} was removed or replaced in B during the "
        "comparison, or can no longer be read"
    ]
