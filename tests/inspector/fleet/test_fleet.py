"""Many sources give the same lines in one process, in two, and on a Dask cluster."""

import fcntl
import json
import os
import shutil
import signal
import socket
import sys
import threading
from contextlib import closing

import pytest
from support import database_help as help_
from support.sent_evidence import run_inspector

import inspect_db
from cursus import layout
from cursus.formats import timestamps
from inspect_db import fixtures
from inspect_db.fleet import board, processes
from inspect_db.load import BuildOptions

MOMENT = "2026-09-08T12:02:13Z"
OPTIONS = BuildOptions(timestamps.parse(MOMENT))
#: Small fixtures, and their lines.
STATUSES = {
    "payloads-of-all-kinds": "starts_clean",
    "fifo-as-journal": "refuses",
    "journal-gone": "starts_with_damage",
    "empty-manifest": "refuses",
    "index-larger-than-log": "starts_with_damage",
    "written-by-244212b": "starts_clean",
}


@pytest.fixture(scope="module")
def status_by_source(tmp_path_factory, pytestconfig):
    """The expected status of many sources, which all have the name log_dir."""
    place, found = tmp_path_factory.mktemp("fleet"), {}
    for at in range(100 if pytestconfig.getoption("--full-size") else 16):
        node = place / f"node{at:02}"
        node.mkdir()
        name = [*STATUSES, "missing", "text"][at % 8]
        if name in STATUSES:
            fixtures.materialise(help_.FIXTURES[name], node)
        elif name == "text":
            (node / "log_dir").write_text("no log directory")
        found[str(node / "log_dir")] = STATUSES.get(name, "unreadable")
    return found


def run_fleet(capsys, *words):
    code, out, _ = run_inspector(capsys, "fleet", *words, "--json", "--as-of", MOMENT)
    return code, json.loads(out)


@pytest.mark.slow
def test_one_worker_and_two_say_what_verdict_says(status_by_source, capsys):
    code, lines = run_fleet(capsys, "verdict", *status_by_source, "--jobs", 1)
    assert (code, lines) == run_fleet(capsys, "verdict", *reversed(status_by_source), "--jobs", 2)
    assert (code, {it["source"]: it["status"] for it in lines}) == (1, status_by_source)
    order = ["unreadable", "refuses", "starts_with_damage", "starts_clean"]
    assert [it["status"] for it in lines] == sorted(status_by_source.values(), key=order.index)
    for line in lines:
        _, out, _ = run_inspector(capsys, "verdict", line["source"], "--json", "--as-of", MOMENT)
        assert line["verdict"] == (json.loads(out)["verdict"] if out else None)


@pytest.mark.slow
def test_a_cluster_that_loses_a_worker_gives_the_same_lines(status_by_source, capsys, tmp_path):
    import dask
    import psutil
    from distributed import LocalCluster, SchedulerPlugin

    class Killer(SchedulerPlugin):
        def __init__(self, process):
            self.process, self.finished = process, 0

        def transition(self, key, start, finish, *_, **__):
            self.finished += (start, finish) == ("processing", "memory")
            if self.finished == len(status_by_source) // 2 and self.process:
                os.kill(self.process, signal.SIGKILL)
                self.process = None

    expected = run_fleet(capsys, "verdict", *status_by_source, "--jobs", 1)
    with (
        dask.config.set({"temporary-directory": str(tmp_path)}),
        LocalCluster(
            n_workers=2,
            threads_per_worker=1,
            host="127.0.0.1",
            scheduler_port=0,
            # Even without a dashboard, a scheduler and a worker each open a port for HTTP.
            scheduler_kwargs={"dashboard": False, "dashboard_address": "127.0.0.1:0"},
            dashboard_address=None,
            worker_dashboard_address=None,
        ) as cluster,
    ):
        family = [psutil.Process(), *(psutil.Process(it.pid) for it in cluster.workers.values())]
        sockets = [it for process in family for it in process.net_connections()]
        assert {it.laddr.ip for it in sockets if it.status == "LISTEN"} == {"127.0.0.1"}
        killer = Killer(cluster.workers[0].pid)
        cluster.scheduler.add_plugin(killer)
        there = ("--scheduler", cluster.scheduler_address)
        assert run_fleet(capsys, "verdict", *status_by_source, *there) == expected
        assert killer.process is None
        few = list(status_by_source)[:2]
        assert run_fleet(capsys, "export", *few, "-o", tmp_path / "out", *there)[0] == 5
    assert len(list((tmp_path / "out" / "records").iterdir())) == 2


def test_a_scheduler_that_does_not_answer_is_one_error(capsys, monkeypatch):
    monkeypatch.setattr("inspect_db.fleet.cluster.CONNECT_SECONDS", 0.2)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{unused.getsockname()[1]}"
        code, out, err = run_inspector(capsys, "fleet", "verdict", "a", "--scheduler", address)
    assert (code, out, err.count("\n")) == (1, "", 1)
    assert f"no Dask scheduler answers at {address}" in err


@pytest.mark.slow
def test_exports_of_sources_with_the_same_name_stay_apart(status_by_source, capsys, tmp_path):
    few = dict(list(status_by_source.items())[:9])
    code, lines = run_fleet(capsys, "export", *few, "-o", tmp_path, "--jobs", 2)
    assert (code, {it["source"]: it["status"] for it in lines}) == (1, few)
    sql = "select broker, verdict from build"
    rows = json.loads(run_inspector(capsys, "fleet", "query", tmp_path, "--sql", sql, "--json")[1])
    assert {it["broker"]: it["verdict"] for it in rows} == {
        it["source"]: it["verdict"] for it in lines if it["status"] != "unreadable"
    }


@pytest.mark.slow
def test_a_process_that_dies_or_hangs_costs_one_line(monkeypatch):
    monkeypatch.setattr(processes, "_GRACE_SECONDS", 0.5)
    task = board.Task(str(help_.log_dir("written-by-244212b")), OPTIONS)

    def stopped_child():
        assert processes.examine_in_child(task, 300).status == "starts_clean"
        (pool,) = processes._idle_pools
        (child,) = pool.workers
        os.kill(child.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, child.pid, os.WSTOPPED)
        return child.pid

    hung = stopped_child()
    assert processes.examine_in_child(task, 0.1).reason.startswith("no answer within 0.1 s")
    with pytest.raises(ProcessLookupError):
        os.kill(hung, 0)
    threading.Timer(0.5, os.kill, (stopped_child(), signal.SIGKILL)).start()
    assert (
        processes.examine_in_child(task, 300).reason
        == "the process that read it was killed by signal 9"
    )
    processes.end_idle_children()
    with closing(processes.run_locally([task], 1, 300)) as lines:
        assert [line.status for line in lines] == ["starts_clean"]


def test_an_empty_old_or_used_source_is_not_healthy(tmp_path):
    log = shutil.copytree(help_.log_dir("written-by-244212b"), tmp_path / "log")
    (tmp_path / "empty").mkdir()
    inspect_db.build(log, tmp_path / "a.db")
    ((built_at,),) = help_.rows(tmp_path / "a.db", "select built_at from build")

    def line(name, days=0):
        now = timestamps.parse(built_at) + days * 86_400 * 10**9
        found = board.examine(board.Task(str(tmp_path / name), BuildOptions(now)))
        return found.status, found.reason

    assert line("a.db") == line("log") == ("starts_clean", "")
    assert line("a.db", days=7) == ("unconfirmed", "judged 7 days ago")
    assert line("empty") == ("unconfirmed", "empty: no manifest and no topics")
    with (log / layout.LOG_DIR_LOCK).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert line("log") == ("unconfirmed", "a broker was using it")


@pytest.mark.slow
@pytest.mark.parametrize("words", [["fleet", "verdict"], ["build", "--jobs", "2", "-o", "a.db"]])
def test_no_child_imports_from_the_current_folder(words, tmp_path, capsys, monkeypatch):
    log_dir = help_.log_dir("small-healthy")
    run_inspector(
        capsys, *(words[:2] if words[0] == "fleet" else ["verdict"]), log_dir
    )  # our own imports
    for name in ("ast", "types", "selectors", "msgspec", "inspect_db", "sitecustomize"):
        (tmp_path / f"{name}.py").write_text("open('RAN', 'w').close()\n")
    monkeypatch.chdir(tmp_path)
    # A notebook or `python -m` searches the current folder.
    monkeypatch.setattr(sys, "path", ["", str(tmp_path), *sys.path])
    code, _, err = run_inspector(capsys, *words, log_dir)
    assert code == 0, err
    assert not (tmp_path / "RAN").exists()
