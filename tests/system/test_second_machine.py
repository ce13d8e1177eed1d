"""What another machine can reach of a broker. Each machine is a network namespace."""

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest
from server.running import wait_for

BROKER_ADDRESS = "192.0.2.1"
PORTS = ["9000", "9080", "9100"]
#: Prints the ports that accept a connection. Any error but a refusal means that the link is broken.
PROBE = """
import contextlib, socket, sys
for port in sys.argv[2:]:
    with contextlib.suppress(ConnectionRefusedError):
        socket.create_connection((sys.argv[1], int(port)), 30).close()
        print(port)
"""


class Machine:
    def __init__(self, pid):
        self.pid = pid
        self.enter = ["nsenter", f"--target={pid}", "--user", "--net", "--preserve-credentials"]

    def run(self, *words):
        return subprocess.check_output([*self.enter, *words], text=True)

    def find_open_ports(self, address):
        return self.run(sys.executable, "-c", PROBE, address, *PORTS).split()


@contextmanager
def start_machine(*unshare):
    """The namespace lasts until its ``cat`` loses its input."""
    words = [*unshare, "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("this machine forbids network namespaces")
        yield Machine(holder.pid)


@pytest.fixture(scope="module")
def machines():
    if not all(map(shutil.which, ("ip", "nsenter", "unshare"))):
        pytest.skip("ip or util-linux is missing; `make test-deps` installs iproute2")
    with (
        start_machine("unshare", "--map-root-user", "--net") as server,
        start_machine(*server.enter, "unshare", "--net") as other,
    ):
        server.run(*shlex.split(f"ip link add near type veth peer name far netns {other.pid}"))
        server.run("sh", "-ec", f"ip addr add {BROKER_ADDRESS}/24 dev near; ip link set near up")
        other.run("sh", "-ec", "ip addr add 192.0.2.2/24 dev far; ip link set far up")
        yield server, other


@pytest.mark.parametrize(
    ("options", "variables", "reachable"),
    [
        ([], {}, []),
        (["--host", "0.0.0.0"], {"SASL_USERS": "shop:secret:topic.read"}, ["9000"]),
        (["--monitoring-host", "0.0.0.0"], {}, ["9080", "9100"]),
    ],
)
def test_a_port_is_closed_until_its_own_setting_opens_it(
    machines, tmp_path, options, variables, reachable
):
    server, other = machines
    words = [*server.enter, sys.executable, "-m", "cursus.cli.main", "serve", *options]
    with subprocess.Popen(words, cwd=tmp_path, env=os.environ | variables) as broker:
        try:
            wait_for(lambda: server.find_open_ports("127.0.0.1") == PORTS, 60)
            assert other.find_open_ports(BROKER_ADDRESS) == reachable
        finally:
            broker.terminate()
