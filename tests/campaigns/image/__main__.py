"""Follow the guide's section about Docker, with the image that one of ``engines`` has built."""

import argparse
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.certificates import certificate
from support.wheel import ROOT

from campaigns.image.engines import CACHE, Buildah, Docker
from campaigns.server import guide
from campaigns.server.image import run_on_host

_ENGINES = {"buildah": Buildah, "docker": Docker}
_EXEC = "docker exec cursus "
_CA = "--ca /etc/cursus/broker.pem"
_SECONDS = 180


class Site:
    """A host with two volumes, a configuration, and a ledger of the stored records."""

    def __init__(self, engine: Buildah | Docker, work: Path) -> None:
        self.engine, self.work, self.etc = engine, work, work / "etc"
        self.ledger: list[str] = []
        #: The options with which a client logs in.
        self.logins = {"operator": "", "shop": ""}
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
        names = ("broker_port", "health_check_port", "exporter_port")
        self.ports = {name: it.getsockname()[1] for name, it in zip(names, listeners, strict=True)}
        for listener in listeners:
            listener.close()
        _, command = guide.find_block("Docker", "docker build")
        self.options = re.sub(
            r"-v (\w\S+):(\S+)",
            lambda it: f"-v {shlex.quote(engine.create_volume(it[1], it[2]))}:{it[2]}",
            re.fullmatch("docker run -d --name cursus (.*) cursus", command)[1],
        ).replace("-v /etc/cursus", f"-v {shlex.quote(str(self.etc))}")

    def configure(self, *, tls: bool) -> None:
        """Install the shipped file, with new tokens, and optionally with a new certificate."""
        text = (ROOT / "deploy/cursus.yaml").read_text("utf-8")
        text = re.sub(r"(?m)^# (?=sasl_users|  )", "", text)
        for name, port in self.ports.items():
            text = re.sub(rf"{name}: \d+", f"{name}: {port}", text)
        for user in self.logins:
            token = f"t{secrets.token_hex()}"
            text = text.replace(" token:\n", f" token: {token}\n", 1)
            self.logins[user] = f"--principal {user} --token {token} {_CA if tls else ''}"
        if tls:
            text = text.replace("# tls_", "tls_")
            for file in certificate(self.work, "127.0.0.1", kind="IP"):
                file.replace(file.with_stem("broker"))
            self._install("broker.key")
        else:
            (self.work / "deploy").symlink_to(ROOT / "deploy")
            self._install("install -D")
        (self.etc / "cursus.yaml").write_text(text)

    def _install(self, word: str) -> None:
        (command,) = guide.find_block("Docker", word)
        run_on_host("env", "-C", self.work, *shlex.split(command.replace("/etc/cursus", "etc")))

    @contextmanager
    def broker(self) -> Iterator[None]:
        """Start a container, wait until it is healthy, and finally stop it with SIGTERM."""
        options = re.sub(r" -p \S+", "", f"{self.options} -e BROKER_HOST=127.0.0.1")
        self.engine.start(shlex.split(options))
        self.wait_for(self._is_listening)
        self.wait_for(lambda: self.check_health(self.engine.enter()) == 0)
        yield
        assert self.engine.stop() == 0, self.engine.read_log()

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", self.ports["broker_port"]))

    def wait_for(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _SECONDS
        while not condition():
            assert self.engine.is_running(), f"the broker has ended:\n{self.engine.read_log()}"
            assert time.monotonic() < deadline, f"timed out:\n{self.engine.read_log()}"
            time.sleep(0.5)

    def check_health(self, prefix: list[str]) -> int:
        _, *command = self.engine.config["Healthcheck"]["Test"]
        return subprocess.run([*prefix, *command], capture_output=True, check=False).returncode

    def run(self, script: str) -> str:
        address = f"CURSUS_BROKER=127.0.0.1:{self.ports['broker_port']}"
        shell = ["env", address, "timeout", _SECONDS, "sh", "-ec"]
        return run_on_host(*self.engine.enter(), *shell, script)

    def run_documented(self, word: str) -> str:
        command = guide.find_block("Docker", word)[0]
        assert command.startswith(_EXEC), command
        return self.run(command.removeprefix(_EXEC))

    def work_for_a_day(self) -> None:
        """Add records, read all of them, and make the nightly backup."""
        new = [f"order-{len(self.ledger) + number}" for number in range(100)]
        self.run(f"printf '%s\\n' {' '.join(new)} | cursus produce orders {self.logins['shop']}")
        self.ledger += new
        stored = self.run(f"cursus consume orders --until end {self.logins['shop']}")
        assert re.findall(r"order-\d+", stored) == self.ledger, stored
        self.run_documented("--series")


def follow_guide(site: Site) -> Iterator[str]:
    """Yield the name of each step before it begins."""
    engine = site.engine
    yield "New volumes, with users"
    site.configure(tls=False)
    with site.broker():
        site.run(f"cursus topic create orders --partitions 1 {site.logins['operator']}")
        site.work_for_a_day()
        site.run("! cursus topic list")

        yield "A second broker without users refuses the image's address"
        # The running broker has this port, so not even a faulty image can listen there.
        port = site.ports["broker_port"]
        refusal = run_on_host(
            *engine.enter_volumes(),
            *("sh", "-c", f"! timeout 60 cursus serve --port {port} 2>&1"),
        )
        assert "enable_sasl: false" in refusal, refusal

    yield "Users and TLS"
    site.configure(tls=True)
    with site.broker():
        site.work_for_a_day()
        site.run(f"! cursus topic list {_CA}")
        yield "SIGHUP, with new tokens and a new certificate"
        old_login = site.logins["operator"]
        site.configure(tls=True)
        site.run_documented("kill -HUP")
        site.wait_for(lambda: "the certificate was reloaded" in engine.read_log())
        site.run(f"cursus ping {site.logins['operator']}; ! cursus ping {old_login}")

    yield "Volumes and a configuration of group 999"
    volumes = ["/var/lib/cursus", "/var/backups/cursus"]
    run_on_host(*engine.enter_volumes(as_root=True), "chown", "-R", "10001:999", *volumes)
    run_on_host("chgrp", "-R", "999", site.etc)
    with site.broker():
        site.work_for_a_day()
        _, newest = site.run("ls -d /var/backups/cursus/2*").split()

    yield "A second container on the volumes of the stopped broker"
    port = f"HEALTH_CHECK_PORT={site.ports['health_check_port']}"
    assert site.check_health([*engine.enter_volumes(), "env", port]) == 1
    options = ["--strict", "--config=/etc/cursus/cursus.yaml", f"--fill-from={newest}"]
    run_on_host(*engine.enter_volumes(), "inspect-db", "verdict", volumes[0], *options)


def main() -> None:
    parser = argparse.ArgumentParser(prog="make test-image", description=__doc__)
    parser.add_argument("engine", choices=_ENGINES)
    parser.add_argument("dockerfile", type=ROOT.joinpath)
    arguments = parser.parse_args()
    if not shutil.which(arguments.engine):
        parser.error(f"{arguments.engine} is not installed")
    if not arguments.dockerfile.is_file():
        parser.error(f"{arguments.dockerfile} is not a file")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.umask(0o022)
    with ExitStack() as cleanup:
        work = CACHE / f"cursus-test-{secrets.token_hex(4)}"
        work.mkdir(parents=True)
        cleanup.callback(run_on_host, "rm", "-rf", "--one-file-system", work)
        print(f"Building {arguments.dockerfile} with {arguments.engine}", flush=True)
        engine = _ENGINES[arguments.engine](arguments.dockerfile, work, cleanup)
        for step in follow_guide(Site(engine, work)):
            print(step, flush=True)
    print("The image works.")


if __name__ == "__main__":
    main()
