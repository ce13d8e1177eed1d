"""The files that each release wrote (tools/record_stored_data.py) open with all their content.

The tests of all fixtures hold each ``fixtures/written-by-*`` to its ``case.json``.
"""

import hashlib
import json
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from server.running import RunningBroker
from support.archives import unpack_tar
from support.warm_commands import warm_commands

import inspect_db
from cursus.backup.live import health
from cursus.backup.live.directory import CopyDirectory
from cursus.backup.live.startup_check import read_scans
from cursus.backup.live.state import State, read_document
from cursus.backup.series.request import Request
from cursus.backup.series.run import run_series
from cursus.backup.series.status import read_status
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.target import resolve_target
from cursus.client.sync import Client
from cursus.evidence.copies import list_members
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from inspect_db import fixtures
from inspect_db.recovery import result

HERE = Path(__file__).parent
#: Patch releases that write the same files as their predecessor.
SAME_FORMATS = {"0.8.1"}
PARCELS = [
    [(0, b"a", b"one"), (1, b"", b"two"), (2, "é".encode(), b"\x00\xff\n")],
    [(0, b"", b"other")],
]


def each_of(releases):
    """Only the latest release is not slow. The first releases are named by their commits."""
    releases = sorted(releases - SAME_FORMATS)
    latest = max(releases, key=lambda it: [int(n) for n in it.split(".")] if "." in it else [])
    cases = [pytest.param(it, marks=() if it == latest else pytest.mark.slow) for it in releases]
    return pytest.mark.parametrize("release", cases)


def releases_with(name):
    return each_of({path.parent.name for path in HERE.glob(f"*/{name}")})


CASES = HERE.parents[1] / "fixtures"
releases_with_a_case = each_of(
    {path.name.removeprefix("written-by-") for path in CASES.glob("written-by-*")}
)


def written_by(release):
    return fixtures.load(CASES / f"written-by-{release}")


def parcels(storage):
    logs = [storage.partition("parcels", number) for number in (0, 1)]
    return [[(one.offset, one.key, one.payload) for one in log.records()] for log in logs]


@releases_with_a_case
def test_the_engine_continues_a_log_directory(release, tmp_path):
    with BlockingRuntime.start(str(fixtures.materialise(written_by(release), tmp_path))) as runtime:
        storage = runtime.storage
        assert runtime.plan.verdict == "starts_clean"
        assert parcels(storage) == PARCELS
        assert list(storage.groups) == ["readers"]
        assert [storage.inner.groups.committed("readers", "parcels", n) for n in (0, 1)] == [2, 1]
        assert storage.aggregates("carts", 0).snapshot(b"c") == (1, b"state")
        assert storage.publish("parcels", 0, [Record(payload=b"next")]) == range(3, 4)


@releases_with_a_case
def test_the_inspector_loads_a_log_directory(release, tmp_path):
    fixture = written_by(release)
    inspect_db.build(
        fixtures.materialise(fixture, tmp_path), tmp_path / "a.db", as_of=fixture.as_of
    )
    expected = {
        "count(*) from records where topic = 'parcels'": [(4,)],
        "group_name, state from consumer_groups": [("gone", "deleted"), ("readers", "live")],
        "partition, committed_offset, unread from committed_offsets": [(0, 2, 1), (1, 1, 0)],
        "transactional_id, producer, state from transactions": [("pay", "till", "aborted")],
    }
    with inspect_db.open(tmp_path / "a.db") as database:
        assert {sql: sorted(database.sql(f"select {sql}").rows) for sql in expected} == expected


@releases_with("salvage")
def test_expectations_and_salvage_fill_a_new_broker(release, tmp_path):
    kept = HERE / release
    lines = b"".join(path.read_bytes() for path in sorted(kept.glob("salvage/*.jsonl")))
    with RunningBroker(tmp_path / "logs") as broker:
        for words in (
            ["topic", "create", "--from", kept / "expectations.json"],
            ["group", "register", "--from", kept / "expectations.json"],
            ["produce", "--jsonl"],
        ):
            command = [warm_commands() / "cursus", *words]
            subprocess.run([*command, f"--broker=127.0.0.1:{broker.port}"], input=lines, check=True)
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        assert parcels(runtime.storage) == PARCELS
        assert runtime.storage.groups["readers"].topic == "parcels"
        assert runtime.storage.topics["carts"].event_sourcing


@releases_with("salvage")
@pytest.mark.parametrize("expect", [False, True])
def test_a_salvage_restores_and_what_it_lacks_is_named(release, expect, tmp_path):
    kept = HERE / release
    # A restore writes its positions.json into the salvage, which would replace the recorded one.
    salvage = shutil.copytree(kept / "salvage", tmp_path / "salvage")
    program, positions = warm_commands() / "cursus", kept / "salvage/positions.json"
    command = [program, "restore", salvage, "--execute"]
    command += ["--expect", kept / "expectations.json"] * expect
    with RunningBroker(tmp_path / "logs") as broker:
        command.append(f"--broker=127.0.0.1:{broker.port}")
        said = subprocess.run(command, capture_output=True, text=True, check=True).stderr
        if positions.exists():
            reset = [program, "offset", "reset", "--from", positions, "--execute", command[-1]]
            subprocess.run(reset, capture_output=True, check=True)
            with Client(f"127.0.0.1:{broker.port}") as client:
                assert [client.committed("readers", "parcels", n) for n in (0, 1)] == [2, 1]
    only_records = release == "244212b"  # later ones also save the settings and groups of a topic
    assert "holds only the topic parcels" in said or only_records
    assert ("lacks the settings of topics, empty topics and partitions" in said) == only_records
    assert ("CLOSED: " in said) == (only_records and not expect)
    assert "COMPLETELY" not in said
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        assert parcels(runtime.storage) == PARCELS
        assert ("readers" in runtime.storage.groups) == (expect or not only_records)
        assert ("carts" in runtime.storage.topics) == expect


@pytest.mark.slow
@releases_with("exports.tar.xz")
def test_an_export_is_queried_beside_a_new_one(release, tmp_path):
    unpack_tar(HERE / release / "exports.tar.xz", tmp_path)
    program, exports = warm_commands() / "inspect-db", tmp_path / "exports"
    log_dir = fixtures.materialise(written_by(release), tmp_path / "again")
    subprocess.run([program, "export", log_dir, "-o", exports, "--broker", "node2"], check=True)
    sql = """select broker, count(*) as records, max(unread) as unread
        from records join committed_offsets using (broker, topic, partition)
        group by 1 order by 1"""
    command = [program, "fleet", "query", exports, "--json", "--sql", sql]
    assert json.loads(subprocess.run(command, capture_output=True, check=True).stdout) == [
        {"broker": broker, "records": 4, "unread": 1} for broker in ("node1", "node2")
    ]
    if not (exports / "staged_records" / next((exports / "build").glob("node1*")).name).exists():
        command[-1] = "select count(*) from staged_records"
        said = subprocess.run(command, capture_output=True, text=True, check=True).stderr
        assert "1 broker that an earlier release exported" in " ".join(said.split())


@pytest.mark.slow
def test_an_export_keeps_a_column_that_new_ones_lack(tmp_path):
    unpack_tar(HERE / "0.33.0" / "exports.tar.xz", tmp_path)
    program, exports = warm_commands() / "inspect-db", tmp_path / "exports"
    log_dir = fixtures.materialise(written_by("0.33.0"), tmp_path / "again")
    subprocess.run([program, "export", log_dir, "-o", exports, "--broker", "node2"], check=True)
    sql = "select distinct broker, unconfirmed from offset_history order by 1"
    command = [program, "fleet", "query", exports, "--csv", "--sql", sql]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.split()[1:] == ["node1,0", "node2,"]
    assert "(node2); this release has no such column" in " ".join(done.stderr.split())


@releases_with("backup.tar.xz")
def test_the_checksum_list_of_a_backup_still_guards_it(release, tmp_path):
    unpack_tar(HERE / release / "backup.tar.xz", tmp_path)
    program, backup = warm_commands() / "cursus-storage", tmp_path / "backup"
    command = [program, "backup", "validate", "--log-dir", backup]
    assert subprocess.run(command, capture_output=True, check=False).returncode == 0
    log = backup / "parcels" / "partition_1_segment_00000000000000000000.log"
    log.write_bytes(log.read_bytes().replace(b"other", b"Other"))
    assert subprocess.run(command, capture_output=True, check=False).returncode == 1


@releases_with("series.tar.xz")
@pytest.mark.slow
def test_a_series_continues_with_its_accepted_gap(release, tmp_path):
    unpack_tar(HERE / release / "series.tar.xz", tmp_path)
    log_dir, folder = tmp_path / "series/logs", tmp_path / "series/backups"
    (last,), (set_aside,) = list_members(folder), folder.glob("series-*/*")
    assert read_status(folder, last.time)[:2] == ("good", last.time)
    request = Request(str(log_dir), str(folder), keep=1)
    assert run_series(request, print, now=last.time + 60) == "good"
    assert [member.time for member in list_members(folder)] == [last.time + 60]
    assert set_aside.is_dir()
    (folder / "series.json").unlink()
    assert run_series(request, print, now=last.time + 120) == "suspect"


def unpack_accidents(release, folder):
    unpack_tar(HERE / release / "accidents.tar.xz", folder)
    return folder / "accidents"


@releases_with("accidents.tar.xz")
@pytest.mark.slow
def test_a_series_continues_after_a_damaged_backup_and_a_deleted_topic(release, tmp_path):
    folder = unpack_accidents(release, tmp_path) / "backups"
    members = list_members(folder)
    assert [member.grade for member in members] == ["damaged", "good", "good"]
    now = members[-1].time + 60
    assert read_status(folder, now).removed_topics == 1
    request = Request(str(folder.with_name("logs")), str(folder), keep=3)
    assert run_series(request, print, now=now) == "good"
    assert read_status(folder, now).removed_topics == 0


@releases_with("accidents.tar.xz")
@pytest.mark.slow
def test_checksum_files_keep_their_states_and_times(release, tmp_path):
    folder = unpack_accidents(release, tmp_path)
    inspect_db.build(folder / "kept", tmp_path / "new.db")
    sql = """select checksum_state, appended_at from records where topic = 'parcels'
        order by partition, record_offset"""
    with inspect_db.open(folder / "changed.db") as old, inspect_db.open(tmp_path / "new.db") as new:
        *intact, changed = old.sql(sql).rows
        assert [state for state, time in intact if time] == ["intact"] * 3
        assert changed == ("changed", None)
        assert new.sql(sql).rows[:3] == intact
    with BlockingRuntime.start(str(folder / "kept")) as runtime:
        assert parcels(runtime.storage) == [PARCELS[0], [(0, b"", b"Other")]]


@releases_with("accidents.tar.xz")
@pytest.mark.slow
def test_a_rescued_segment_is_put_back(release, tmp_path):
    logs = unpack_accidents(release, tmp_path) / "rescued"
    inspect_db.build(logs, tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as database:
        ((command,),) = database.sql("select command from way_out where command like 'mv %'").rows
    subprocess.run(["sh", "-c", command], check=True)
    with BlockingRuntime.start(str(logs)) as runtime:
        assert parcels(runtime.storage)[1] == [*PARCELS[1], (1, b"", b"last")]


@releases_with("live.tar.xz")
@pytest.mark.slow
def test_a_live_copy_keeps_its_state_and_its_refusal_and_is_restored(release, tmp_path):
    unpack_tar(HERE / release / "live.tar.xz", tmp_path)
    copy, lost = tmp_path / "live/copy", "parcels/partition_0_segment_00000000000000000000.log"
    for side in "ab":
        state = read_document(copy / side / "state.json", State)
        assert {"parcels", "carts"} <= state.topics.keys()
        content = (copy / side / "backup" / lost).read_bytes()
        assert state.files[lost].digest == hashlib.sha256(content).hexdigest()
    with CopyDirectory(copy, str(tmp_path / "live/logs"), Durable()).remember_losses() as damaged:
        assert list(damaged) == [lost]
    words = ["replace", "--log-dir", "live/logs", "--with", "live/copy/current/backup"]
    command = [warm_commands() / "cursus", *words, "--archive", "old", "--execute"]
    subprocess.run(command, cwd=tmp_path, check=True)
    with BlockingRuntime.start(str(tmp_path / "live/logs")) as runtime:
        assert parcels(runtime.storage) == PARCELS


@releases_with("restore.tar.xz")  # the first release that has it also saves these two files
@pytest.mark.slow
def test_a_live_copy_keeps_its_scans_and_its_interval(release, tmp_path, monkeypatch):
    unpack_tar(HERE / release / "live.tar.xz", tmp_path)
    copy = tmp_path / "live/copy"
    scan = read_scans(copy / "current")["parcels/partition_0_segment_00000000000000000000.log"]
    assert (scan.first_offset, scan.last_offset, scan.record_count) == (0, 1, 2)
    updated = health.read_update_time(copy)
    for minutes, is_stale in ((119, False), (121, True)):  # it was updated with --every 1h
        monkeypatch.setattr(time, "time", lambda minutes=minutes: updated + 60 * minutes)
        assert health.is_stale(copy) == is_stale


@releases_with("restore.tar.xz")
@pytest.mark.slow
def test_a_restored_directory_and_its_database_keep_the_restore(release, tmp_path):
    unpack_tar(HERE / release / "restore.tar.xz", tmp_path)
    folder = tmp_path / "restore"
    line = json.loads((folder / "logs/restores+history.jsonl").read_bytes())
    inspect_db.build(folder / "logs", folder / "new.db")
    sql = "select substr(restored_at, 1, 19), substr(went_back_to, 1, 19), archive from restores"
    expected = (line["restored_at"][:19], line["went_back_to"][:19], "/srv/cursus/restore/old")
    for name in ("restored.db", "new.db"):
        with inspect_db.open(folder / name) as database:
            assert database.sql(sql).rows == [expected]
    with BlockingRuntime.start(str(folder / "logs")) as runtime:
        assert parcels(runtime.storage) == PARCELS


@releases_with("history.tar.xz")
@pytest.mark.slow
def test_a_database_keeps_the_commits_from_its_backup(release, tmp_path):
    unpack_tar(HERE / release / "history.tar.xz", tmp_path)
    with inspect_db.open(tmp_path / "history/history.db") as database:
        sql = """select revision, partition, committed_offset, backup is not null
            from offset_revisions where group_name = 'readers' order by 1, 2"""
        assert database.sql(sql).rows == [(1, 0, 1, 1), (2, 0, 2, 0), (2, 1, 1, 0)]


@releases_with("recovery.tar.xz")
def test_a_recovery_has_its_report_and_goes_into_service(release, tmp_path):
    unpack_tar(HERE / release / "recovery.tar.xz", tmp_path)
    report = result.decode((tmp_path / "recovery/new-report.json").read_bytes())
    assert (report.complete, report.records) == (True, 5)
    (tmp_path / "logs").mkdir()
    words = ["replace", "--log-dir", "logs", "--with", "recovery/new", "--archive", "old"]
    program = warm_commands() / "cursus"
    subprocess.run([program, *words, "--execute"], cwd=tmp_path, check=True)
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        assert parcels(runtime.storage) == PARCELS


@releases_with("profiles.yaml")
@pytest.mark.parametrize(
    ("profile", "expected"),
    [
        ("staging", ("127.0.0.1:9443", "reader", "from a file", True, "authority.pem")),
        ("local", ("127.0.0.1:9001", "admin", "example", False, "")),
    ],
)
def test_profiles_keep_their_meaning(release, profile, expected, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("from a file\n")
    found = resolve_target({}, profile, 1, {"CURSUS_CONFIG": str(HERE / release / "profiles.yaml")})
    assert (found.broker, found.principal, found.token, found.tls, found.ca) == expected
