"""A backup that is found after a rebuild puts back the transactions that were given up."""

import subprocess
from pathlib import Path

from support.repairs import open_storage, repair, zero_block

from cursus import layout
from cursus.formats.record import Record

FIXTURES = Path(__file__).parents[2] / "fixtures"


def read_logs(name):
    paths = sorted(Path(name, "log_dir/orders").glob("partition_0_*.log"))
    return b"".join(it.read_bytes() for it in paths)


def test_a_journal_without_the_records_of_lost_commits_is_not_foreign(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, case in (("live", "damaged-missing-segment"), ("found", "small-healthy")):
        Path(name).mkdir()
        subprocess.run(["tar", "-xf", FIXTURES / case / "log_dir.tar.xz", "-C", name], check=True)
    assert repair("--log-dir live/log_dir --execute --accept-loss")[0] == 0
    status, said = repair("--log-dir live/log_dir --from found/log_dir --execute")
    assert (status, "no new loss was found" in said) == (0, True), said
    assert read_logs("live") == read_logs("found")


def test_only_a_topic_with_transactions_may_have_incomplete_ones(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run(["tar", "-xf", FIXTURES / "small-healthy/log_dir.tar.xz"], check=True)
    with open_storage("log_dir") as storage:
        storage.create_topic("plain", {"partitions": 1})
        storage.publish("plain", 0, [Record(payload=bytes(1000 * [65]))] * 10)
    zero_block(Path("log_dir/plain", layout.segment_log(0, 0)))
    status, said = repair("--log-dir log_dir")
    assert (status, "plain partition 0" in said, "ransactions" in said) == (3, True, False), said
