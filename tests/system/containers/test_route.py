"""From a backup, through damage, to the offsets, by the commands of the page and the verdict."""

import json
import os
import re
import shlex
import time
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from server.running import free_port

from cursus import layout
from system.containers import hosts
from system.containers.hosts import BACKUPS, DEPLOY, LOG_DIR

ORDERS = [f"order {number:04} {'x' * 100}" for number in range(801)]
INVOICES = ["orders 0 to 400", "orders 400 to 800", "orders 800 to 801"]
SEGMENT = f"orders/{layout.segment_log(0, 0)}"
CONFIG = "/etc/cursus/cursus.yaml"
#: As a share with one owner for everything, on which nobody may set modes or times.
SHARE = ["--force-user=0", "--force-group=0", "--perms=a+rwX", "--chmod-deny", "--chown-deny"]


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    return hosts.image(tmp_path_factory.mktemp("image"))


def documented(heading, prefix=""):
    """The commands in a section of the page that begin with ``prefix``, without it."""
    page = (DEPLOY / "README.md").read_text()
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    lines = re.findall(r"^    (\S.*)", re.sub(r"\\\n +", "", section), re.MULTILINE)
    found = [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]
    assert found, heading
    return found


def printed(page):
    """The commands of the way out, as a person copies them."""
    return re.findall(r"^ {9}(\S.*)", page.partition("\nRecovery steps\n")[2], re.MULTILINE)


class Site:
    """A host with its broker and its application."""

    def __init__(self, image, folder, *, terminal=False, **options):
        port, self.health, metrics = (str(free_port()) for _ in range(3))
        settings = {
            "CURSUS_BROKER": f"127.0.0.1:{port}",
            "BROKER_PORT": port,
            "HEALTH_CHECK_PORT": self.health,
            "EXPORTER_PORT": metrics,
            "LOG_DIR": LOG_DIR,
            "PYTHONWARNINGS": os.environ["PYTHONWARNINGS"],
        }
        self.host, self.terminal = hosts.Host(image, folder, settings, **options), terminal
        self.host.write("shop.py", Path(__file__).with_name("shop.py").read_text())
        self.serve, self.options = "cursus serve", ""
        text = (DEPLOY / "cursus.yaml").read_text()
        for fixed, free in {"9000": port, "9080": self.health, "9100": metrics}.items():
            text = text.replace(f": {fixed} ", f": {free} ")
        self.host.write("cursus/cursus.yaml", text)
        if not self.host.container:
            unit = (DEPLOY / "cursus.service").read_text()
            self.serve = re.search("^ExecStart=(.*)", unit, re.MULTILINE)[1]
            self.options = f" --config {CONFIG}"

    @contextmanager
    def broker(self):
        """Yield a shell beside the broker. The unit lets the broker write only its directory."""
        with self.host.shell((LOG_DIR, BACKUPS)[: 1 + self.host.container]) as own:
            own.run(f"{self.serve} >/tmp/broker.log 2>&1 &")
            deadline = time.monotonic() + 120
            while not self._is_ready():
                assert time.monotonic() < deadline, own.run("cat /tmp/broker.log")
                own.run("kill -0 $! || { cat /tmp/broker.log; false; }")
                time.sleep(0.05)
            if self.host.container:
                yield own
            else:
                with self.host.shell() as beside:
                    yield beside
            own.run("kill $! && wait $!")

    def _is_ready(self):
        page = HTTPConnection("127.0.0.1", int(self.health), timeout=30)
        try:
            with suppress(OSError):
                page.request("GET", "/ready")
                return page.getresponse().status == 200
            return False
        finally:
            page.close()


def shop(shell, *calls):
    return json.loads(shell.run(f"python /etc/shop.py {shlex.quote(json.dumps(calls))}"))


def follow(site, backup, *, by_verdict):
    """Repair a changed record, and then rebuild after unchecked damage. Return that output."""
    data, backups = site.host.volumes.values()
    (night,) = (command + site.options for command in backup)
    with site.broker() as shell:
        shop(shell, ["begin"], ["order", 0, 400])
        shell.run(night)
        assert shop(shell, ["order", 400, 800], ["bill", 500])[1] == ORDERS[:500]
    intact = (data / SEGMENT).read_bytes()
    (data / SEGMENT).write_bytes(intact.replace(b"order 0100", b"order 9100"))
    with site.broker() as shell:
        failure = shell.run(night, 1)
    assert "has changed since" in failure

    repair, enter, ask = documented("Repair the log directory")
    if by_verdict:
        ask = re.search("inspect-db verdict .*", failure)[0]
    with site.host.shell(terminal=site.terminal) as shell:
        shell.run(enter)
        _, step, _ = printed(shell.run(ask, 4))
        assert "REPAIRED:" in shell.run(step if by_verdict else repair)
    assert (data / SEGMENT).read_bytes() == intact
    with site.broker() as shell:
        assert "is repaired" in " ".join(shell.run(night).split())

    (data / SEGMENT).with_suffix(".crc").unlink()
    with (data / SEGMENT).open("r+b") as file:
        file.seek(4096)
        file.write(bytes(512))
    damaged = (data / SEGMENT).read_bytes()
    with site.host.shell(terminal=site.terminal) as shell:
        shell.run("cd /tmp")
        stop, step, start = printed(shell.run(ask, 5))
        assert (stop, start) == ("systemctl stop cursus", "systemctl start cursus")
        rebuild = shell.run(step if by_verdict else repair)
    assert "REPAIRED:" in rebuild

    with site.broker() as shell:
        _, billed, stored = shop(shell, ["order", 800, 801], ["bill", 801], ["read"])
        shell.run(night)
    assert stored == {"orders": ORDERS, "invoices": INVOICES}
    assert billed == ORDERS[500:]
    (archive,) = backups.glob("cursus-repairs/cursus/rebuild-1/damaged")
    assert (archive / SEGMENT).read_bytes() == damaged
    assert not list(archive.parent.glob("*-unfinished"))
    return rebuild


def in_docker():
    return [it for it in documented("Docker", "docker exec cursus ") if "--series" in it]


def test_in_the_image(image, tmp_path):
    assert "WARNING" not in follow(Site(image, tmp_path), in_docker(), by_verdict=True)


@pytest.mark.full_size
def test_in_a_pod_with_the_example_commands(image, tmp_path):
    site = Site(image, tmp_path)
    site.host.give_by_group()
    backup = documented("Kubernetes", "kubectl exec cursus-0 -- ")
    assert "WARNING" not in follow(site, backup, by_verdict=False)


@pytest.mark.full_size
def test_as_the_account_of_the_unit(image, tmp_path):
    follow(Site(image, tmp_path, container=False), in_docker(), by_verdict=True)


@pytest.mark.full_size
def test_on_fuse_from_a_terminal(image, tmp_path):
    site = Site(image, tmp_path, terminal=True, fuse={LOG_DIR: [], BACKUPS: []})
    follow(site, in_docker(), by_verdict=True)


@pytest.mark.full_size
def test_with_a_share_as_the_second_volume(image, tmp_path):
    rebuild = follow(Site(image, tmp_path, fuse={BACKUPS: SHARE}), in_docker(), by_verdict=True)
    assert "WARNING: this file system has fixed modes" in rebuild
