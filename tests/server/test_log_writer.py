"""A broker whose stderr nobody reads."""

import json
import os
import pty
import signal
import socket
import subprocess
import sys

import pytest
from support.broker_process import BrokerProcess

from cursus.client import sync
from server.process_help import fetch

LINES = 3000
PROGRAM = f"""
import logging, sys
from cursus.server import logs
logs.set_up("info", "json")
for number in range({LINES}):
    logging.warning("%d %s", number, "x" * 500)
logs.set_up("error", "json")  # as after SIGHUP
print("done", flush=True)
sys.stdin.read()
logging.error("again")
"""


def socket_pair():
    return [end.detach() for end in socket.socketpair()]


def pipe_that_does_not_block():
    ours, theirs = os.pipe()
    os.set_blocking(theirs, False)
    return ours, theirs


@pytest.mark.slow
@pytest.mark.parametrize("make", [os.pipe, pipe_that_does_not_block, socket_pair, pty.openpty])
def test_every_line_is_written_in_order_or_counted(make):
    ours, theirs = make()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": theirs}
    with subprocess.Popen([sys.executable, "-c", PROGRAM], **pipes) as child, open(ours) as log:
        os.close(theirs)
        assert child.stdout.readline() == b"done\n"
        messages = (json.loads(line)["message"] for line in log)
        written = 0
        while (message := next(messages)).startswith(f"{written} "):
            written += 1
        assert message == f"dropped {LINES - written:,} log lines while stderr was not read"
        child.stdin.close()
        assert next(messages) == "again"
    assert child.returncode == 0


@pytest.mark.slow
def test_the_broker_serves_and_stops_although_its_stderr_is_full(tmp_path):
    ours, theirs = pipe_that_does_not_block()
    with open(ours, "rb"), open(theirs, "wb", buffering=0) as log:
        while log.write(bytes(4096)):
            pass
        os.set_blocking(theirs, True)
        broker = BrokerProcess(tmp_path / "logs")
        broker.log = log
        broker.program = ["-m", "cursus.cli.main"]  # the end of Python must not block either
        with broker, sync.Client(broker.address) as client:
            client.create_topic("orders", 1)
            assert fetch(broker.health_port, "/live").status == 200
            process = broker.process
            broker.kill(signal.SIGTERM)
            assert process.returncode == 0
