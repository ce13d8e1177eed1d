"""A backup that is found after a rebuild puts back the transactions that were given up."""

import subprocess
from pathlib import Path

from support.repairs import repair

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
    assert (status, "no loss was found" in said) == (0, True), said
    assert read_logs("live") == read_logs("found")
