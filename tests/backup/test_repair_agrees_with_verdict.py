"""The broker, the verdict, `cursus repair` and `cursus replace` say the same of one damage."""

import json
import shlex
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.repairs import (
    ACTIVE,
    SECOND,
    here,
    made,
    open_storage,
    overwrite,
    repair,
    without_child,
    zero_block,
)
from support.tellers import run_teller, zero_frames

from cursus import layout
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import run_repair
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from inspect_db.cli.program import run as inspect_db

__all__ = ["here", "made"]  # fixtures

ACCEPT = "--log-dir log --archive archive --execute --accept-loss"
STOP_FIRST = "Stop the applications that this concerns before you start the broker"
FIXTURES = Path(__file__).parents[2] / "fixtures"


def read_verdict(capsys, *words):
    capsys.readouterr()
    inspect_db(["verdict", *words, "--json"])
    return json.loads(capsys.readouterr().out)


def replace(words):
    result = CliRunner().invoke(main, ["replace", *shlex.split(words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def append_events(versions, name):
    with open_storage() as storage:
        if 1 in versions:
            storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for version in versions:
            event = Record(key=b"x", payload=name + b"-%d" % version, aggregate_version=version)
            storage.append_event("carts", 0, event)


def lose_second_event():
    """The backup ``late`` has all three events."""
    append_events((1, 2, 3), b"event")
    back_up("log", "late")
    path = Path("log/carts", layout.segment_log(0, 0))
    overwrite(path, path.read_bytes().index(b"event-2"), b"!")


def interrupt_installation():
    def observe(operation):
        if f"{layout.GUARD_NEW}/orders" in operation.path:
            raise KeyboardInterrupt

    request = Request("log", archive="archive", execute=True, accept_loss=True)
    with without_child(), pytest.raises(KeyboardInterrupt):
        run_repair(request, print, Durable(observe))


def test_the_verdict_finishes_an_interrupted_repair_with_the_brokers_command(capsys, tmp_path):
    lose_second_event()
    interrupt_installation()
    command = f"cursus repair --log-dir {tmp_path}/log --archive {tmp_path}/archive --execute"
    with BlockingRuntime.start(str(tmp_path / "log")) as runtime:
        assert runtime.plan.first_refusal.action.endswith(command)
    _, finish, _, applications = read_verdict(capsys, "log")["way_out"]
    assert finish["command"] == command
    assert "the repair's output" in applications["text"]
    assert STOP_FIRST in repair(command.removeprefix("cursus repair"))[1]


@pytest.mark.parametrize("builder", ["repair", "recover"])
def test_replace_says_what_the_applications_must_do_after_a_rebuild(builder):
    lose_second_event()
    if builder == "repair":
        interrupt_installation()
        words = "--with archive/rebuild-1/new --archive archive/rebuild-1/damaged"
    else:
        assert inspect_db(["recover", "log", "-o", "new", "--allow-missing"]) == 0
        stop, *_, last = json.loads(Path("new-report.json").read_text())["steps"]
        assert stop["text"].startswith("Stop the applications and the broker")
        assert "followed the advice" in last["text"]
        words = "--with new --archive archive"
    said = replace(f"--log-dir log {words} --execute")
    assert ("The held back events are in" in said, STOP_FIRST in said) == (True, True), said
    assert "Start the broker" not in said


@pytest.mark.parametrize("remedy", ["rebuild", "in_place"])
def test_a_repair_from_a_later_copy_names_what_stays_out(remedy):
    lose_second_event()
    if remedy == "rebuild":
        zero_block(SECOND)
    assert repair(ACCEPT)[0] == 0
    append_events((2,), b"other")
    if remedy == "in_place":
        zero_block(SECOND)
    words = "--log-dir log --archive archive --from late"
    texts = [repair(words)[1], repair(f"{words} --execute")[1]]
    if remedy == "rebuild":
        texts.append(Path("archive/rebuild-2/new-report.txt").read_text())
    for text in texts:
        assert '2 records of "carts", which a repair has given up' in text
        assert "inspect-db salvage" in text
    assert texts[1].startswith("REPAIRED")


def test_both_name_only_the_groups_that_had_not_committed_the_lost_records(capsys):
    with open_storage() as storage:
        storage.register_group("default-group", "orders", 1)
        storage.register_group("mail", "orders", 1)
        storage.commit_offsets("mail", "orders", {0: 30})
    ACTIVE.unlink()
    rows = read_verdict(capsys, "log")["impact"]
    missed = [(it["group"], it["records"]) for it in rows if it["measure"] == "never_read"]
    assert missed == [("billing", 10)]
    said = repair("--log-dir log")[1]
    assert ['"billing"' in said, '"mail"' in said, "default-group" in said] == [True, False, False]


def test_the_default_group_is_named_once_it_has_committed():
    with open_storage() as storage:
        storage.register_group("default-group", "orders", 1)
        storage.commit_offsets("default-group", "orders", {0: 1})
    zero_block(SECOND)
    assert '"default-group" may never have got' in repair("--log-dir log")[1]


def test_a_lost_journal_proves_neither_lost_offsets_nor_files_of_different_ages():
    subprocess.run(["tar", "-xf", FIXTURES / "shop-killed/log_dir.tar.xz"], check=True)
    Path("log_dir", layout.JOURNAL).unlink()
    said = repair("--log-dir log_dir")[1]
    assert "the journal is gone and the broker was not stopped cleanly, so any log may" in said
    assert "no longer shows whether transaction" in said
    assert ("points in time" in said, "default-group" in said) == (False, False), said


def test_a_transaction_marker_does_not_count_as_a_record(capsys):
    with run_teller("bank") as teller:
        teller.transfer(range(3))
    back_up("bank", "whole")
    zero_frames(Path("bank"), "debits", range(1, 4))  # a marker, a record and a marker
    (row,) = read_verdict(capsys, "bank", "--fill-from", "whole")["impact"]
    assert (row["measure"], row["records"]) == ("recoverable", 1)
    assert "put 1 record and 2 transaction markers back" in repair("--log-dir bank --from whole")[1]


def test_a_backup_takes_the_log_directory_from_the_configuration(tmp_path):
    Path("series").mkdir()
    Path("cursus.yaml").write_text(f"log_dir: {tmp_path}/log\n")
    result = CliRunner().invoke(main, ["backup", "--config", "cursus.yaml", "--series", "series"])
    assert result.exit_code == 0, result.output
    assert len(list(Path("series").glob(f"*/orders/{ACTIVE.name}"))) == 1
    Path("cursus.yaml").write_text("log_level: info\n")
    result = CliRunner().invoke(main, ["backup", "--config", "cursus.yaml", "--series", "series"])
    assert (result.exit_code, "a --config that sets log_dir" in result.output) == (2, True)
