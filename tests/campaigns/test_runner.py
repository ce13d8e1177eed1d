"""The runner of the campaigns, with parts that cost nothing, and the failures of real parts."""

import os
import select
import signal
import subprocess
import sys
import tempfile
from multiprocessing.pool import ThreadPool
from unittest.mock import Mock

import pytest
from client import judge

from campaigns import runner
from campaigns.commands import PYTHON
from campaigns.parts import PARTS, Part
from campaigns.simulation import campaign as simulation
from campaigns.simulation.run import Report
from campaigns.soak import campaign as soak

TOY = """
import os, signal, sys, time
match sys.argv[1:]:
    case ["fail", *seeds]:
        for seed in seeds:
            print(f"FAILED seed {seed}: cd tests && python -m toy fail {seed}")
        sys.exit(1)
    case ["meet", fifo, mode]:
        signal.alarm(60)
        open(fifo, mode).close()
    case ["hang", fifo]:
        try:
            if os.fork() == 0:
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                os.write(os.open(fifo, os.O_WRONLY), b"x")
            signal.alarm(60)
            while True:  # Python would miss a signal that arrives just before one long wait
                time.sleep(0.1)
        finally:
            print("cleaned up")
    case words:
        print("got", *words)
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start the runner with one part of the campaign ``toy`` for each text of options."""
    (tmp_path / "toy.py").write_text(TOY)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    def start_runner(options, *words):
        parts = [Part(f"toy/{n}", "toy", text, text) for n, text in enumerate(options)]
        code = f"from campaigns.runner import Part, main; raise SystemExit(main({parts}))"
        command = [sys.executable, "-c", code, *words]
        return subprocess.Popen(command, cwd=runner.TESTS, stdout=subprocess.PIPE, text=True)

    return start_runner


def finish(process):
    lines = process.communicate()[0].splitlines()
    return process.returncode, lines


def paste_commands(failures):
    script = "\n".join(line.partition(": ")[2] for line in failures)
    return subprocess.run(
        ["sh", "-c", script], cwd=runner.TESTS.parent, capture_output=True, text=True, check=False
    ).stdout


def test_all_parts_run_and_the_last_lines_repeat_each_failure(start):
    code, lines = finish(start(["fail 3 5", "fail", "--jobs {jobs}"], "toy", "--jobs", "4"))
    assert (code, "got --jobs 4" in lines) == (1, True)
    assert lines[-4].endswith(" s  1 of 3 passed")
    assert lines[-3:] == [
        f"FAILED toy/0, seed 3: (cd tests && {PYTHON} -m toy fail 3)",
        f"FAILED toy/0, seed 5: (cd tests && {PYTHON} -m toy fail 5)",
        f"FAILED toy/1, exit code 1: (cd tests && {PYTHON} -m toy fail)",
    ]
    assert paste_commands(lines[-3:]).count("FAILED seed") == 2


def test_a_named_part_runs_alone_with_the_given_options_last(start):
    code, lines = finish(start(["fail", "--count 9"], "toy/1", "--options=--count 2"))
    assert (code, lines[1]) == (0, "got --count 9 --count 2")


@pytest.mark.parametrize("words", [["toys"], ["--jobs", "0"], ["--seed", "1"]])
def test_a_mistaken_argument_starts_nothing(words, start):
    assert finish(start(["pass"], *words)) == (2, [])


def test_the_printed_seed_repeats_a_sample(start):
    _, first = finish(start(["{seed}"], "--sample"))
    seed = first[0].removeprefix("Sample with SEED=")
    _, second = finish(start(["{seed}"], "--sample", "--seed", seed))
    assert first[2].startswith("got ")
    assert second[:3] == first[:3]


def test_the_next_seed_changes_every_sample_that_draws_cases():
    same = [part.name for part in PARTS if part.format_sample(7) == part.format_sample(8)]
    assert same == ["crash/repair", "crash/rebuild", "beside-a-broker"]


def test_two_samples_run_at_the_same_time(start, tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    assert finish(start([f"meet {fifo} r", f"meet {fifo} w"], "--sample"))[0] == 0


@pytest.mark.parametrize(("how", "exit_code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interruption_ends_all_processes_and_keeps_the_failures(how, exit_code, start, tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    process = start(["fail 3", f"hang {fifo}", "pass"])
    with fifo.open("rb", buffering=0) as grandchild:
        assert grandchild.read(1) == b"x"
        process.send_signal(how)
        code, lines = finish(process)
        assert select.select([grandchild], [], [], 30)[0], "it still has the FIFO open"
    assert (code, "cleaned up" in lines) == (exit_code, True)
    assert [line.partition(" s  ")[2] for line in lines[-5:-2]] == ["failed", "stopped", "not run"]
    assert lines[-1].startswith("FAILED toy/0, seed 3: ")


def test_a_failed_test_is_repeated_alone_although_it_is_sampled(tmp_path, monkeypatch):
    """The sample has every second case of this test, and a case that is alone is the first."""
    (tmp_path / "test_toy.py").write_text(
        "import pytest\n"
        "@pytest.mark.sample(every=2)\n"
        "@pytest.mark.parametrize('text', ['a - b', 'c - d'])\n"
        "def test_case(text): assert [text] == []\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(runner.TESTS))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(runner, "TESTS", tmp_path / "tests")
    (tmp_path / "conftest.py").write_text(
        "from support.sampling import pytest_collection_modifyitems\n"
        "def pytest_addoption(parser): parser.addoption('--full-size')\n"
    )
    run = runner.Run(Part("toy", "pytest test_toy.py", "", ""), "-q")
    runner.run_parts([run], 1, [])
    assert run.list_failures() == [
        f"FAILED toy: {PYTHON} -m pytest 'test_toy.py::test_case[c - d]' -q"
    ]
    assert "1 failed" in paste_commands(run.list_failures())


def read_failures(capsys):
    lines = capsys.readouterr().out.replace(PYTHON, "python").splitlines()
    return [line for line in lines if line.startswith("FAILED")]


def test_a_simulation_goes_on_after_an_exception_and_a_violation(monkeypatch, capsys):
    results = [KeyError(), Report(8), Report(9, violation="lost")]
    monkeypatch.setitem(simulation.MODES, "--bank", Mock(side_effect=results))
    monkeypatch.setattr("multiprocessing.Pool", ThreadPool)
    monkeypatch.setattr("logging.disable", Mock())
    assert simulation.main(["--bank", "--from", "7", "--seeds", "3", "--jobs", "1"]) == 1
    assert read_failures(capsys) == [
        "FAILED seed 7: (cd tests && python -m campaigns.simulation.campaign --bank --seed 7)",
        "FAILED seed 9: (cd tests && python -m campaigns.simulation.campaign --bank --seed 9)",
    ]


def test_the_programs_go_on_after_a_failed_seed(monkeypatch, capsys):
    monkeypatch.setattr(judge, "judge", Mock(side_effect=[KeyError(), None, AssertionError()]))
    assert judge.main(["--programs", "510", "--seed", "7"]) == 1
    assert read_failures(capsys) == [
        "FAILED seed 7: (cd tests && python -m client.judge --programs 250 --seed 7)",
        "FAILED seed 9: (cd tests && python -m client.judge --programs 10 --seed 9)",
    ]


def test_the_error_of_a_client_under_load_names_its_seed(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(soak, "soak", Mock(side_effect=TimeoutError()))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("logging.basicConfig", Mock())
    assert soak.main(["--seed", "7"]) == 1
    assert read_failures(capsys) == [
        "FAILED seed 7: (cd tests && python -m campaigns.soak.campaign "
        "--minutes 15 --restarts 10 --seed 7)"
    ]
