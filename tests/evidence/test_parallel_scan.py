"""A verdict does not depend on the number of processes, or on what happens to the children.

Each test runs in a new interpreter, because a fork needs a process without threads.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from support.mutated import damage

from bench import index_data

PROGRAM = """
import os, sys
from cursus.evidence import parallel_scan as forked_scan
from cursus.evidence.directory import LogDirectory
from cursus.replay import startup

forked_scan.MIN_SHARE = forked_scan.MIN_SEGMENT = 1
os.sched_getaffinity = lambda _: {0, 1, 2}
parent, fork, write, scan = os.getpid(), os.fork, os.write, LogDirectory.scan
here = []

def counted(self, segment, *arguments, **options):
    here.append(segment.path)
    return scan(self, segment, *arguments, **options)

def no_fork():
    raise BlockingIOError

def half_a_result(pipe, data):
    if os.getpid() != parent:
        os.write = lambda pipe, data: (write(pipe, data[:200]), os.kill(os.getpid(), 9))
    return write(pipe, data)

def result(plan, log_dir):
    here.clear()
    with LogDirectory.at(log_dir) as evidence:
        found = plan(evidence)
    partitions = found.partitions.values()
    parts = [(at.log, at.producers, at.transactions.data_records) for at in partitions]
    return (found.verdict, found.findings, found.actions, parts), len(here)

LogDirectory.scan = counted
descriptors = os.listdir("/proc/self/fd")
for log_dir in sys.argv[1:]:
    expected, segments = result(startup.plan, log_dir)
    shares = []
    for os.fork, os.write in ((fork, write), (fork, half_a_result), (no_fork, write)):
        found, share = result(forked_scan.plan, log_dir)
        assert found == expected, log_dir
        shares.append(share)
    assert shares[0] < shares[1] == segments - 2 and shares[2] == segments, (shares, segments)
    print(expected[0])
assert os.listdir("/proc/self/fd") == descriptors
assert open(f"/proc/self/task/{parent}/children").read() == ""
"""


@pytest.mark.slow
def test_children_change_no_result_and_leave_nothing_behind(tmp_path: Path) -> None:
    intact = tmp_path / "intact"
    index_data.make(intact, index_data.Shape(2400, segment_records=200))
    index_data.make_consumers(intact, 3, 2)
    copies = [shutil.copytree(intact, tmp_path / f"damaged-{seed}") for seed in range(8)]
    for seed, copy in enumerate(copies):
        damage(Random(seed), copy)
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, intact, *copies],
        env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    verdicts = done.stdout.split()
    assert verdicts[0] == "starts_clean"
    assert "refuses" in verdicts
