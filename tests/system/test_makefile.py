"""Each target of the Makefile installs only what it needs, and shows the progress.

The targets of the campaigns pass their variables to the right parts.
"""

import os
import re
import shlex
import subprocess
import sys

import install
import pytest
from campaigns import runner
from demo import ROOT


def plan_installations(target, venv):
    """Return the arguments that `make TARGET` would give to pip."""
    words = ["make", "--dry-run", *target.split(), f"VENV={venv}"]
    environment = {"PATH": os.environ["PATH"]}  # without the options of the make that runs this
    done = subprocess.run(
        words, cwd=ROOT, env=environment, capture_output=True, text=True, check=True
    )
    return re.findall(r"tools/install\.py '.*?' (.*)", done.stdout), done.stdout


@pytest.mark.parametrize(
    ("target", "packages"),
    [
        ("demo", ". pytest"),
        ("browse", "'.[serve]'"),
        ("setup", "'.[test]'"),
        ("quick", "'.[test]'"),
    ],
)
def test_a_target_installs_only_what_it_uses(target, packages, tmp_path):
    assert plan_installations(target, tmp_path)[0] == [f"--editable {packages}"]


def test_the_tests_add_the_rest_to_the_environment_of_the_demo(tmp_path):
    (tmp_path / "bin").mkdir()
    for name in ("bin/pip", ".ready-for-demo"):
        (tmp_path / name).touch()
    assert plan_installations("demo", tmp_path)[0] == []
    installed, commands = plan_installations("quick", tmp_path)
    assert installed == ["--editable '.[test]'"]
    assert "-m venv" not in commands


@pytest.mark.parametrize(
    ("target", "parts", "ending"),
    [
        ("campaigns SEED=7", 31, "--campaign-seed 248625622"),
        ("campaigns SEED=7 PARTS=survive", 1, "--campaign-seed 248625622"),
        ("incidents JOBS=4", 8, "bank.campaign --first 100000 --count 300 --jobs 4)"),
        ("fuzz CONTRADICTIONS=9", 3, "-n 2 --contradictions 9"),
        ("crash", 3, "test_rebuild_after_crash.py --full-size -n 2"),
        ("crash FAULTS=0", 1, "--faults 0)"),
        ("simulate", 1, "--broker --from 1000 --seeds 10000 --jobs 2)"),
        ("simulate BANK=1 SEED=7", 1, "--bank --from 1000 --seeds 10000 --jobs 2 --seed 7)"),
        ("simulate ENGINE=1 SEEDS=5 FROM=9", 1, "--seeds 5 --from 9)"),
        ("simulate BACKUPS=1 MINUTES=5", 1, "--minutes 5)"),
        ("programs PROGRAMS=250 SEED=7", 2, "--programs 250 --seed 7)"),
        ("soak", 2, "soak.campaign --minutes 15)"),
        ("soak MINUTES=5", 1, "test_beside_a_broker.py -s --minutes 60 --minutes 5"),
        ("busy", 2, "--restores 20 --readers 18)"),
        ("live-copy", 1, "live_copy.campaign --count 1000 --jobs 2)"),
        ("survive", 1, "test_tasks.py -s --full-size"),
    ],
)
def test_a_campaign_gets_the_variables_of_make(target, parts, ending, tmp_path, monkeypatch):
    arguments = plan_installations(target, tmp_path)[1].partition("campaigns.runner")[2]
    runs = []
    monkeypatch.setattr(sys, "argv", ["runner", *shlex.split(arguments.replace("\\\n", ""))])
    monkeypatch.setattr(runner, "collect_signals", list)
    monkeypatch.setattr(runner, "run_parts", lambda planned, *_: runs.extend(planned))
    runner.main()
    assert (len(runs), runs[-1].command[-len(ending) :]) == (parts, ending)


def test_the_progress_names_each_package_and_a_missing_network(capsys):
    install.show_progress(
        [
            "Collecting apsw>=3.45 (from cursus-storage==0.14.0)\n",
            "  Downloading apsw-3.54.1.0-cp311-cp311-manylinux_2_28_x86_64.whl (6.0 MB)\n",
            "Collecting zope.event>=1.0\n",
            "WARNING: Retrying (Retry(total=4)) after connection broken\n",
            "Collecting click\n",
            "Installing collected packages: click, zope.event, apsw\n",
        ]
    )
    assert capsys.readouterr().err.splitlines() == [
        "  Fetching apsw zope.event",
        "WARNING: Retrying (Retry(total=4)) after connection broken",
        "  Fetching click",
        "  Unpacking the packages.",
    ]


def test_a_failed_installation_shows_the_reason_of_pip():
    words = [sys.executable, install.__file__, "a toy", "--no-index", "no-such-toy"]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "No matching distribution found for no-such-toy" in done.stderr
    assert "Pip could not install a toy" in done.stderr
