"""The tools that cannot judge a directory of today's upstream print the command that can."""

import os
import shlex
import subprocess

import pytest
from click.testing import CliRunner
from server.process_help import run_process
from support.sent_evidence import run_inspector
from support.upstream_logs import unpack_log_dir

from cursus.cli import storage
from cursus.cli.repair import repair


@pytest.fixture
def logs(tmp_path):
    """Upstream starts on this directory, but erases six records."""
    return unpack_log_dir("damaged/flip-length-beyond-end", tmp_path / "it's here")


def follow_advice(text, capsys):
    assert "not damage" not in text
    (line,) = (it for it in text.splitlines() if "run: inspect-db" in it)
    _, *words = shlex.split(line.partition("run: ")[2])
    assert run_inspector(capsys, *words)[0] == 4


@pytest.mark.parametrize("words", storage.COMMANDS, ids=" ".join)
def test_each_storage_command_names_the_inspector(words, logs, tmp_path, capsys):
    options = ["--log-dir", str(logs)]
    if words == ("orphan", "archive"):
        options += ["--archive-dir", str(tmp_path / "archive"), "--topic", "orders"]
    storage.main([*words, *options])
    follow_advice(capsys.readouterr().err, capsys)


def test_a_repair_names_the_inspector(logs, tmp_path, capsys):
    copy = unpack_log_dir("jan02-minimal", tmp_path / "copy")
    result = CliRunner().invoke(repair, ["--log-dir", str(logs), "--from", str(copy)])
    assert result.exit_code == 1
    assert "A start erases records here" in result.output
    _, *words = shlex.split(result.output.rpartition("run `")[2].partition("`")[0])
    assert run_inspector(capsys, *words)[0] == 4


def test_the_broker_names_the_inspector(logs, caplog, capsys):
    async def do_nothing(_):
        pass

    run_process(logs, do_nothing)
    follow_advice(caplog.text, capsys)


def test_the_files_that_only_upstream_changes_in_place_are_separated(tmp_path):
    logs = unpack_log_dir("jan02-snapshot-retention", tmp_path)
    subprocess.run(["cp", "-al", logs, tmp_path / "linked"], check=True)
    assert storage.main(["links", "separate", "--log-dir", str(logs)]) == 0
    (snapshots,) = logs.rglob("*_snapshots_v2.dat")
    for path in (snapshots, logs / "__transaction_state.manifest"):
        assert os.stat(path).st_nlink == 1
