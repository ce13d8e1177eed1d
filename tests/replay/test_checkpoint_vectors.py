"""Golden vectors of the small files beside a log: high watermarks, producers, aggregates.

Each file stands in a real directory and is judged against a log that is given.
"""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.checkpoint_vectors import EVENTS, GOLDEN, VECTORS, batch_of, event, log_of

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding, FormatError
from cursus.evidence.directory import LogDirectory
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files as af
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.layout import FileKind
from cursus.replay.checks.aggregates import AggregateFiles, AggregateIndex
from cursus.replay.checks.checkpoints import HwmCheckpoint, check_hwm
from cursus.replay.checks.idempotence import Idempotence, is_rejection
from cursus.replay.checks.producers import ProducerIndex, ProducerState
from cursus.replay.checks.segments import CheckedLog

OVERRIDES = {
    (item["match"]["decoded"], item["match"]["durable_tail"]): item
    for item in json.loads((GOLDEN / "overrides.json").read_text("utf-8"))["overrides"]
    if item["topic"] == "journal" and item["list"] == "hwm_checkpoints"
}


def codes(findings: Sequence[Finding]) -> list[str]:
    return [item.code for item in findings]


# -- high watermark ----------------------------------------------------------------


def hwm_of(tmp_path: Path, data: bytes | None, log: CheckedLog) -> HwmCheckpoint:
    (tmp_path / log.topic).mkdir()
    if data is not None:
        (tmp_path / log.topic / layout.hwm_file_name(0)).write_bytes(data)
    with LogDirectory.at(str(tmp_path)) as evidence:
        return check_hwm(evidence, log, openable=True)


def read_hwm_vector(vector: dict[str, Any]) -> Any:
    """Return the arguments of the test below, with the values of overrides.json applied."""
    stored, log_end = vector["decoded"], vector["durable_tail"]
    effective, code = vector["effective_hwm"], vector.get("problem")
    if vector["data_hex"] is None:
        data, code = None, "hwm_checkpoint_missing"
    else:
        data = bytes.fromhex(vector["data_hex"])
    if override := OVERRIDES.get((stored, log_end)):
        effective, code = override["value"], override["finding"]
    expected = {"stored": stored, "effective": effective, "codes": [code] if code else []}
    return pytest.param(data, log_end, expected, id=str(vector["data_hex"]))


@pytest.mark.parametrize(
    ("data", "log_end", "expected"),
    [read_hwm_vector(vector) for vector in VECTORS["hwm_checkpoints"]],
)
def test_hwm_checkpoint_gives_the_effective_high_watermark(
    data: bytes | None, log_end: int, expected: dict[str, Any], tmp_path: Path
) -> None:
    hwm = hwm_of(tmp_path, data, log_of(log_end))
    assert hwm.stored == expected["stored"]
    assert hwm.effective == expected["effective"]
    assert codes(hwm.findings) == expected["codes"]


def test_every_hwm_override_matches_a_vector() -> None:
    covered = {(v["decoded"], v["durable_tail"]) for v in VECTORS["hwm_checkpoints"]}
    assert OVERRIDES.keys() <= covered


def test_hwm_above_the_internal_log_prevents_startup(tmp_path: Path) -> None:
    (finding,) = hwm_of(tmp_path, b"42\n", log_of(40, internal=True)).findings
    assert (finding.code, finding.effect, finding.step) == (
        "internal_metadata_tail_lost",
        "refuses",
        5,
    )
    assert finding.lost is not None
    assert (finding.lost.records, finding.lost.first_offset, finding.lost.last_offset) == (
        2,
        40,
        41,
    )


def test_hwm_above_a_torn_tail_is_ordinary_recovery(tmp_path: Path) -> None:
    cut = replace(log_of(40), torn_tail=("t/partition_0_segment_00000000000000000000.log", 10, 5))
    (finding,) = hwm_of(tmp_path, b"42\n", cut).findings
    assert (finding.code, finding.effect) == ("hwm_checkpoint_ahead_of_log", "recovers")


def test_checkpoint_that_is_not_a_regular_file_prevents_startup(tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    os.mkfifo(tmp_path / "t" / layout.hwm_file_name(0))
    (tmp_path / "t" / layout.producers_file_name(0)).mkdir()
    log = log_of(3)
    with LogDirectory.at(str(tmp_path)) as evidence:
        hwm = check_hwm(evidence, log, openable=True)
        producers = ProducerIndex("t", 0).finish(evidence, log, openable=True)
    for item in (*hwm.findings, *producers.findings):
        assert (item.code, item.effect, item.step) == ("checkpoint_not_regular", "refuses", 5)
    assert len(hwm.findings) == len(producers.findings) == 1
    assert hwm.effective == 3


@pytest.mark.parametrize(
    "data",
    [b"42" + b" " * 300 + b"x", b"1" * 5000, b"\x1c42", "٤٢".encode(), b"\xff42"],
    ids=["long", "digits", "separator", "other digits", "bytes"],
)
def test_decode_hwm_rejects_invalid_numbers(data: bytes) -> None:
    with pytest.raises(FormatError) as error:
        checkpoints.decode_hwm(data)
    assert error.value.code == "hwm_checkpoint_invalid"


def test_hwm_checkpoint_round_trip() -> None:
    for number in (0, 42, 2**64 - 1):
        assert checkpoints.decode_hwm(checkpoints.encode_hwm(number)) == number
    assert checkpoints.encode_hwm(42) == b"42\n"


# -- producers ---------------------------------------------------------------------


def producer_expectation(vector: dict[str, Any]) -> dict[str, Any]:
    """The reader that belongs to this form (docs/spec/journal.md, section 6.2, "Telling
    them apart")."""
    try:
        value = json.loads(vector["data"])
    except ValueError:
        value = None
    versioned = (
        isinstance(value, dict) and isinstance(value.get("version"), int) and "producers" in value
    )
    if not versioned:
        name = "unversioned_reader"
    else:
        name = "v4_reader" if "v4_reader" in vector else "v2_reader"
    expectation: dict[str, Any] = vector[name]
    return expectation


def producers_of(
    tmp_path: Path, data: bytes, log: CheckedLog, records: Sequence[Record] = ()
) -> ProducerState:
    (tmp_path / "t").mkdir()
    (tmp_path / "t" / layout.producers_file_name(0)).write_bytes(data)
    index = ProducerIndex("t", 0)
    index.visit(batch_of(records).to_rows())
    with LogDirectory.at(str(tmp_path)) as evidence:
        return index.finish(evidence, log, openable=True)


def each_producer_checkpoint(*, ignored: bool) -> pytest.MarkDecorator:
    cases = [
        pytest.param(
            vector["data"].encode(), producer_expectation(vector), id=vector["description"]
        )
        for vector in VECTORS["producer_checkpoints"]
        if (producer_expectation(vector)["outcome"] == "ignored") is ignored
    ]
    return pytest.mark.parametrize(("data", "expected"), cases)


def log_after_retention(expected: dict[str, Any]) -> CheckedLog:
    """Only a log without its first records lets the checkpoint know more than the log."""
    return log_of(expected.get("log_tail", 100), log_start=expected.get("log_first") or 1)


@each_producer_checkpoint(ignored=True)
def test_invalid_producer_checkpoint_is_ignored(
    data: bytes, expected: dict[str, Any], tmp_path: Path
) -> None:
    producers = producers_of(tmp_path, data, log_after_retention(expected))
    assert codes(producers.findings) == [expected["problem"]]
    assert FINDINGS[expected["problem"]].effect == "recovers"
    assert (producers.checkpoint, producers.effective) == (None, {})


@each_producer_checkpoint(ignored=False)
def test_producer_checkpoint_is_read_as_in_the_vectors(
    data: bytes, expected: dict[str, Any], tmp_path: Path
) -> None:
    producers = producers_of(tmp_path, data, log_after_retention(expected))
    assert producers.findings == ()
    assert producers.checkpoint is not None
    if "form" in expected:
        assert producers.checkpoint.form == expected["form"]
    if "covered_offset" in expected:
        assert producers.checkpoint.covered_offset == expected["covered_offset"]
    entries = {
        name: ProducerEntry(item["epoch"], item["seq"], item.get("offset"))
        for name, item in expected["producers"].items()
    }
    assert producers.effective == entries


def test_producer_checkpoint_is_encoded_byte_for_byte() -> None:
    vector = VECTORS["producer_checkpoints"][0]
    assert vector["unversioned_reader"]["form"] == "epoch_sequence"
    entries = {
        name: ProducerEntry(item["epoch"], item["seq"])
        for name, item in reversed(vector["unversioned_reader"]["producers"].items())
    }
    assert checkpoints.encode_producers(entries) == vector["data"].encode()


@pytest.mark.parametrize(
    ("log_start", "producers_ahead", "from_checkpoint"),
    [(0, ("gone", "newer"), {}), (2, ("newer",), {"gone": ProducerEntry(0, 7)})],
)
def test_producer_checkpoint_counts_only_for_records_that_retention_removed(
    log_start: int,
    producers_ahead: tuple[str, ...],
    from_checkpoint: dict[str, ProducerEntry],
    tmp_path: Path,
) -> None:
    """docs/spec/README.md, decision 42: above what the log holds, it proves a loss."""
    data = b'{"gone":{"epoch":0,"seq":7},"newer":{"epoch":1,"seq":9},"older":{"epoch":1,"seq":2}}\n'
    records = [
        Record(b"t", 0, offset, producer_id=name, epoch=epoch, sequence=sequence)
        for offset, (name, epoch, sequence) in enumerate(
            [(b"newer", 1, 8), (b"older", 1, 2), (b"older", 2, 1), (b"", 0, 5), (b"plain", 0, 0)]
        )
    ]
    producers = producers_of(tmp_path, data, log_of(5, log_start=log_start), records)
    (ahead,) = producers.findings
    assert (ahead.code, ahead.effect) == ("producer_checkpoint_ahead_of_log", "data_missing")
    assert ahead.detail["producers"] == producers_ahead
    assert producers.effective == {
        **from_checkpoint,
        "newer": ProducerEntry(1, 8, 0),
        "older": ProducerEntry(2, 1, 2),
    }


@pytest.mark.parametrize("vector", VECTORS["idempotence"], ids=lambda v: str(v["name"]))
def test_idempotence_rules_accept_or_reject_each_sequence(vector: dict[str, Any]) -> None:
    rules = Idempotence()
    active, force = vector["topic_idempotent"], vector["force"]
    for step in vector["steps"]:
        who = (step["producer"], step["epoch"], step["sequence"])
        result = rules.check(*who, idempotent=active, require_sequence=force)
        assert (f"reject:{result}" if is_rejection(result) else result) == step["result"]
        if result == "append":
            rules.record_append(*who, idempotent=active, require_sequence=force)
    written = {
        name: {"epoch": item.epoch, "seq": item.sequence}
        for name, item in rules.checkpoint().items()
    }
    assert written == vector["checkpointed_state"]


# -- aggregates --------------------------------------------------------------------


@pytest.mark.parametrize(("key", "expected"), EVENTS["key_hash_fnv1a64"].items(), ids=repr)
def test_fnv1a64_of_a_key_matches_the_vectors(key: str, expected: str) -> None:
    assert f"{fnv1a64(key.encode()):016x}" == expected


@contextmanager
def aggregate_directory(tmp_path: Path, **files: bytes) -> Iterator[LogDirectory]:
    directory = tmp_path / "t" / layout.aggregate_directory(0)
    directory.mkdir(parents=True)
    for name, data in files.items():
        (directory / layout.aggregate_file(0, FileKind[name])).write_bytes(data)
    with LogDirectory.at(str(tmp_path)) as evidence:
        yield evidence


#: What the inspector says of each index vector. The log has the events of "good",
#: but a record without a key is no event (7.2): the entry for the empty key diverges.
DIVERGES = "stream_index_diverges_from_log"
INDEX_FINDINGS = {
    "good": [DIVERGES],
    "index_torn": ["stream_index_entry_torn"],
    "keys_torn_header": ["stream_keys_torn", "stream_index_hash_unknown", DIVERGES],
    "keys_torn_key": ["stream_keys_torn", "stream_index_hash_unknown", DIVERGES],
    "keys_missing": ["stream_index_hash_unknown", DIVERGES],
    "unknown_hash": [DIVERGES, "stream_index_hash_unknown"],
    "empty": [],
    "forged_collision": ["stream_keys_hash_mismatch", DIVERGES],
}


@pytest.mark.parametrize("vector", EVENTS["stream_index"], ids=lambda v: str(v["name"]))
def test_aggregate_index_is_loaded(vector: dict[str, Any]) -> None:
    """The loading rules of docs/spec/journal.md, section 7.2, over what the codec gives."""
    entries, _ = af.decode_index(bytes.fromhex(vector["index_hex"]))
    keys, _ = af.decode_keys(bytes.fromhex(vector["keys_hex"]))
    for name, expected in vector["loaded"]["streams"].items():
        hashes = {item.key_hash for item in keys if item.key == name.encode()}
        matching = [item for item in entries if item.key_hash in hashes]
        assert max((item.version for item in matching), default=0) == expected["current_version"]
        assert [
            {
                "key_hash": f"{item.key_hash:016x}",
                "offset": item.offset,
                "position": item.position,
                "version": item.version,
            }
            for item in matching
        ] == expected["entries"]


@pytest.mark.parametrize("vector", EVENTS["stream_index"], ids=lambda v: str(v["name"]))
def test_findings_of_each_aggregate_index_vector(vector: dict[str, Any], tmp_path: Path) -> None:
    index, keys = bytes.fromhex(vector["index_hex"]), bytes.fromhex(vector["keys_hex"])
    files = {"AGGREGATE_INDEX": index, "AGGREGATE_KEYS": keys}
    with aggregate_directory(tmp_path, **files) as evidence:
        aggregates = events_of_good().finish(evidence, log_of(7), openable=True)
    assert codes(aggregates.findings) == INDEX_FINDINGS[vector["name"]]
    assert all(item.effect == "recovers" for item in aggregates.findings)


def events_of_good() -> AggregateIndex:
    good = next(v for v in EVENTS["stream_index"] if v["name"] == "good")
    events = sorted(
        (entry["offset"], name.encode(), entry["version"])
        for name, stream in good["loaded"]["streams"].items()
        for entry in stream["entries"]
    )
    index = AggregateIndex("t", 0, event_sourcing=True)
    index.visit(
        batch_of([event(offset, key, version) for offset, key, version in events]).to_rows()
    )
    return index


def encode_index_entry(entry: af.AggregateIndexEntry) -> bytes:
    return af.INDEX_ENTRY.pack(entry.key_hash, entry.version, entry.offset, entry.position)


def test_index_entries_are_written_byte_for_byte() -> None:
    good = next(v for v in EVENTS["stream_index"] if v["name"] == "good")
    data, keys = bytes.fromhex(good["index_hex"]), bytes.fromhex(good["keys_hex"])
    assert b"".join(map(encode_index_entry, af.decode_index(data)[0])) == data
    assert b"".join(af.encode_key(item.key) for item in af.decode_keys(keys)[0]) == keys


@pytest.mark.parametrize("vector", EVENTS["snapshot_store"], ids=lambda v: str(v["name"]))
def test_aggregate_snapshots_decode_as_in_the_vectors(
    vector: dict[str, Any], tmp_path: Path
) -> None:
    data = bytes.fromhex(vector["hex"])
    assert len(data) == vector["size"]
    with aggregate_directory(tmp_path, AGGREGATE_SNAPSHOTS=data) as evidence:
        aggregates = AggregateIndex("t", 0).finish(evidence, log_of(0), openable=True)
    decoded, end = af.decode_snapshots(data)
    reported = [(item.code, item.position) for item in aggregates.findings]
    # The vectors also store an empty key, version and payload, which no request can cause. These
    # are 14 zero bytes, and a broker still loads them.
    zeros = [("snapshot_zeroed", item.position) for item in decoded if not item.key]
    assert reported == ([("snapshot_record_torn", end)] if end < len(data) else []) + zeros
    if vector["outcome"] == "refused":
        # An accident of the reference (docs/spec/journal.md, section 7.3): ours cuts there too.
        assert end == 106
        return
    assert end == vector.get("truncated_to", end)
    probe = af.encode_snapshot(b"probe", 1, b"p")
    assert end + len(probe) == vector["size_after_next_save_of_probe_1_p"]
    counts = [(item.key, item.version) for item in aggregates.snapshots if item.current]
    wanted = [(item["key"].encode(), item["version"]) for item in vector["snapshots"]]
    assert sorted(counts) == sorted(wanted)
    payloads = {item.key: item.payload.decode() for item in decoded}
    assert payloads == {item["key"].encode(): item["payload"] for item in vector["snapshots"]}
    for row, item in zip(aggregates.snapshots, decoded, strict=True):
        assert (row.position, row.length) == (item.position, item.length)
        assert (
            af.encode_snapshot(item.key, item.version, item.payload)
            == data[item.position : item.position + item.length]
        )


def check_aggregate_index(
    tmp_path: Path, index: AggregateIndex, data: bytes, log: CheckedLog
) -> AggregateFiles:
    keys = b"".join(map(af.encode_key, [b"a", b"b"]))
    with aggregate_directory(tmp_path, AGGREGATE_INDEX=data, AGGREGATE_KEYS=keys) as evidence:
        return index.finish(evidence, log, openable=True)


def entry(key: bytes, version: int, offset: int) -> bytes:
    return encode_index_entry(af.AggregateIndexEntry(fnv1a64(key), version, offset))


def test_an_index_that_ends_early_or_begins_early_is_normal(tmp_path: Path) -> None:
    """It is not synced, so a crash shortens it; retention removes records, not entries."""
    index = AggregateIndex("t", 0, event_sourcing=True, log_start=5)
    index.visit(
        batch_of([event(5, b"a", 3), event(6, b"b", 1), event(7, b"a", 4)], base=5).to_rows()
    )
    data = entry(b"a", 1, 0) + entry(b"a", 2, 4) + entry(b"a", 3, 5) + entry(b"b", 1, 6)
    aggregates = check_aggregate_index(tmp_path, index, data, log_of(8, log_start=5))
    assert codes(aggregates.findings) == []
    assert (aggregates.versions, aggregates.events, aggregates.gaps) == ({b"a": 4, b"b": 1}, 3, 0)


@pytest.mark.parametrize(
    ("wrong", "position"),
    [
        pytest.param(entry(b"a", 2, 9), 32, id="offset"),
        pytest.param(entry(b"a", 3, 1), 32, id="version"),
        pytest.param(entry(b"b", 2, 1), 32, id="key"),
        pytest.param(entry(b"a", 2, 1) * 2, 64, id="duplicate"),
    ],
)
def test_aggregate_index_that_diverges_from_the_log_is_reported_at_the_entry(
    wrong: bytes, position: int, tmp_path: Path
) -> None:
    index = AggregateIndex("t", 0, event_sourcing=True)
    index.visit(batch_of([event(0, b"a", 1), event(1, b"a", 2)]).to_rows())
    (finding,) = check_aggregate_index(
        tmp_path, index, entry(b"a", 1, 0) + wrong, log_of(2)
    ).findings
    assert (finding.code, finding.effect) == ("stream_index_diverges_from_log", "recovers")
    assert finding.position == position


def test_aggregate_version_gap_is_missing_data(tmp_path: Path) -> None:
    index = AggregateIndex("t", 0, event_sourcing=True)
    index.visit(batch_of([event(0, b"a", 1), event(1, b"a", 1), event(2, b"a", 4)]).to_rows())
    aggregates = check_aggregate_index(tmp_path, index, b"", log_of(3))
    (gap,) = aggregates.findings
    assert (gap.code, gap.severity, gap.effect) == ("stream_index_gap", "error", "data_missing")
    assert (gap.position, gap.detail["expected"], gap.detail["found"]) == (200, 2, 4)


@pytest.mark.parametrize(("base", "gaps"), [(0, 1), (5, 0)])
def test_only_a_log_without_its_beginning_excuses_a_late_first_version(
    base: int, gaps: int, tmp_path: Path
) -> None:
    index = AggregateIndex("t", 0, event_sourcing=True, log_start=base)
    index.visit(batch_of([event(base, b"a", 1)], base=base).to_rows())
    index.visit(
        batch_of([event(base + 1, b"b", 3), event(base + 2, b"b", 4)], base=base + 1).to_rows()
    )
    aggregates = check_aggregate_index(tmp_path, index, b"", log_of(base + 3, log_start=base))
    assert (aggregates.gaps, aggregates.versions) == (gaps, {b"a": 1, b"b": 4})


def test_version_gaps_above_the_limit_get_one_summary_finding(tmp_path: Path) -> None:
    index = AggregateIndex("t", 0, event_sourcing=True)
    index.visit(batch_of([event(n, b"a", 2 * n + 2) for n in range(150)]).to_rows())
    findings = check_aggregate_index(tmp_path, index, b"", log_of(150)).findings
    assert len(findings) == 101
    assert findings[-1].detail["repeated"] == 50


def test_a_log_that_does_not_open_reports_no_version_gap(tmp_path: Path) -> None:
    index = AggregateIndex("t", 0, event_sourcing=True)
    index.visit(batch_of([event(0, b"a", 1), event(9, b"a", 9)]).to_rows())
    with aggregate_directory(tmp_path) as evidence:
        assert index.finish(evidence, log_of(10), openable=False).findings == ()


def test_directory_in_place_of_an_aggregate_index_is_a_warning(tmp_path: Path) -> None:
    path = tmp_path / "t" / layout.aggregate_directory(0)
    (path / layout.aggregate_file(0, FileKind.AGGREGATE_INDEX)).mkdir(parents=True)
    with LogDirectory.at(str(tmp_path)) as evidence:
        (finding,) = AggregateIndex("t", 0).finish(evidence, log_of(0), openable=True).findings
    assert (finding.code, finding.severity) == ("checkpoint_not_regular", "warning")
