"""After a recovery from upstream, a snapshot can be the only trace of its aggregate's events."""

import json
import re
import shutil
import subprocess

import pytest
from support.upstream_logs import unpack_log_dir

from cursus.broker.blocking import BlockingRuntime
from inspect_db.cli.program import run

pytestmark = pytest.mark.slow

SNAPSHOTS = "accounts/partition_0/partition_0_snapshots.dat"
#: Only a snapshot is left of "acct-old", and "acct-1" has lost 40 of its 60 events.
VERSIONS = {b"acct-old": 4, b"acct-1": 60, b"acct-new": 2}
#: The bytes of the two lengths in each of the two snapshots.
LENGTH_BYTES = (0, 1, 18, 19, 20, 21, 36, 37, 52, 53, 54, 55)
NEXT_SNAPSHOT = b"\0\10acct-new" + (2).to_bytes(8) + b"\0\0\0\5state"


@pytest.fixture(scope="module")
def recovered(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reclaimed")
    upstream = unpack_log_dir("jan02-snapshot-retention", folder)
    assert run(["recover", str(upstream), "-o", str(folder / "new"), "--allow-missing"]) == 0
    read_versions(folder / "new")  # the first start drops the checksums of the recovery
    return folder / "new"


@pytest.fixture
def logs(recovered, tmp_path):
    return shutil.copytree(recovered, tmp_path / "logs")


def read_versions(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        aggregates = runtime.storage.aggregates("accounts", 0)
        return {key: aggregates.version(key) for key in VERSIONS}


def flip(data, position, bit):
    return data[:position] + bytes([data[position] ^ 1 << bit]) + data[position + 1 :]


def list_steps(logs, capsys, exit_code):
    capsys.readouterr()
    assert run(["verdict", str(logs), "--json"]) == exit_code
    return " ".join(step["text"] for step in json.loads(capsys.readouterr().out)["way_out"])


@pytest.mark.parametrize("position", LENGTH_BYTES)
def test_no_start_truncates_the_file_at_a_flipped_length(logs, position):
    intact = (logs / SNAPSHOTS).read_bytes()
    for bit in range(8):
        (logs / SNAPSHOTS).write_bytes(damaged := flip(intact, position, bit))
        with BlockingRuntime.start(str(logs)) as runtime:
            assert runtime.storage is None, "the broker is in diagnostics mode"
        assert (logs / SNAPSHOTS).read_bytes() == damaged


def test_the_file_of_a_backup_brings_the_aggregates_back(logs, recovered, capsys):
    (logs / SNAPSHOTS).write_bytes(flip((logs / SNAPSHOTS).read_bytes(), 19, 4))
    assert "same file from a backup" in list_steps(logs, capsys, 5)
    shutil.copy(recovered / SNAPSHOTS, logs / SNAPSHOTS)
    assert run(["verdict", str(logs)]) == 0
    assert read_versions(logs) == VERSIONS


def test_without_a_backup_the_printed_command_keeps_the_earlier_snapshots(logs, capsys):
    (logs / SNAPSHOTS).write_bytes(flip((logs / SNAPSHOTS).read_bytes(), 53, 4))
    (command,) = re.findall("`(truncate .*?)`", list_steps(logs, capsys, 5))
    subprocess.run(command, shell=True, cwd=logs, check=True)
    assert run(["verdict", str(logs)]) == 4, '"acct-1" has lost its snapshot'
    assert read_versions(logs) == VERSIONS


@pytest.mark.parametrize(("position", "bit"), [(1, 1), (21, 0), (21, 2), (19, 4)])
def test_the_printed_command_keeps_all_before_a_damaged_later_snapshot(logs, capsys, position, bit):
    intact = (logs / SNAPSHOTS).read_bytes()
    later = NEXT_SNAPSHOT[:21] + b"\4full"
    (logs / SNAPSHOTS).write_bytes(intact + flip(later, position, bit) + NEXT_SNAPSHOT)
    capsys.readouterr()
    run(["verdict", str(logs), "--json"])
    assert set(re.findall(r"truncate -s (\d+)", capsys.readouterr().out)) <= {str(len(intact))}


def test_without_a_backup_the_directory_of_upstream_has_the_snapshots(logs, tmp_path, capsys):
    (logs / SNAPSHOTS).write_bytes(flip((logs / SNAPSHOTS).read_bytes(), 19, 4))
    assert "recover upstream's directory again" in list_steps(logs, capsys, 5)
    upstream = unpack_log_dir("jan02-snapshot-retention", tmp_path / "upstream")
    run(["recover", str(upstream), "-o", str(tmp_path / "again")])
    shutil.copy(tmp_path / "again" / SNAPSHOTS, logs / SNAPSHOTS)
    assert run(["verdict", str(logs)]) == 0
    assert read_versions(logs) == VERSIONS


def test_a_start_still_removes_a_snapshot_that_a_crash_has_torn(logs):
    intact = (logs / SNAPSHOTS).read_bytes()
    tails = [NEXT_SNAPSHOT[:size] for size in range(1, len(NEXT_SNAPSHOT))]
    for tail in (*tails, bytes(9), NEXT_SNAPSHOT[:5] + bytes(9)):
        (logs / SNAPSHOTS).write_bytes(intact + tail)
        assert read_versions(logs) == VERSIONS
        assert (logs / SNAPSHOTS).read_bytes() == intact


def test_a_second_recovery_keeps_the_snapshots_before_a_torn_one(logs, tmp_path):
    with (logs / SNAPSHOTS).open("ab") as file:
        file.write(NEXT_SNAPSHOT[:-2])
    assert run(["recover", str(logs), "-o", str(tmp_path / "second"), "--allow-missing"]) == 0
    assert read_versions(tmp_path / "second") == VERSIONS


def test_zeros_never_bring_the_advice_to_empty_the_file(logs, capsys):
    with (logs / SNAPSHOTS).open("ab") as file:
        file.write(bytes(28))
    assert run(["verdict", str(logs), "--json"]) == 4
    findings = json.loads(capsys.readouterr().out)["findings"]
    (advice,) = (it["action"] for it in findings if it["code"] == "snapshot_zeroed")
    assert "Never empty" in advice
    assert "read the events instead" not in advice
