"""Too few descriptors, a full or broken disk, and groups that would miss records."""

import errno
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from support.batches import batch

from cursus import layout
from cursus.broker.machine import this_machine
from cursus.storage.disk.durable import Durable
from cursus.wire.batch import decode_batch
from cursus.wire.frame import Command
from server.process_help import fetch
from server.running import (
    Client,
    Controls,
    RefusedError,
    RunningBroker,
    accepts_clients,
    free_port,
    wait_for,
)

ORDERS = {"topic": "orders", "producerId": "p"}


class Served:
    """A broker process whose log is in JSON."""

    def __init__(self, folder: Path, process: subprocess.Popen, ports: list[int]) -> None:
        self.folder, self.process = folder, process
        self.port, self.health_port, self.metrics_port = ports

    def logged(self, *levels: str) -> list[str]:
        text = (self.folder / "log").read_text()
        events = map(json.loads, text[: text.rfind("\n") + 1].splitlines())
        return [event["message"] for event in events if event["level"] in levels]

    def limit(self, descriptors: int) -> None:
        if not hasattr(resource, "prlimit"):
            pytest.skip("this build of Python has no prlimit")
        hard = resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE)[1]
        resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE, (descriptors, hard))

    def hang_up(self, config: str, expected: str) -> None:
        (self.folder / "cursus.yaml").write_text(config)
        self.process.send_signal(signal.SIGHUP)
        wait_for(lambda: any(expected in line for line in self.logged("info", "warn", "error")))


@contextmanager
def served(folder: Path, config: str = "log_segment_bytes: 1024", descriptors: int = 300):
    (folder / "cursus.yaml").write_text(config)
    ports = [free_port() for _ in range(3)]
    words = "serve --port {} --health-port {} --exporter-port {}".format(*ports)
    words += " --log-format json --log-dir logs --config cursus.yaml"
    limited = ["sh", "-c", f'ulimit -n {descriptors} && exec "$@"', "-"]
    command = [*limited, sys.executable, "-m", "cursus.cli.main", *words.split()]
    environment = os.environ | {"STORAGE_MIN_FREE_BYTES": "0", "STORAGE_MIN_FREE_PERCENT": "0"}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=environment, stderr=log) as process,
    ):
        try:
            wait_for(lambda: accepts_clients(ports[0]) or process.poll() is not None)
            yield Served(folder, process, ports)
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()


def payloads(client: Client, partition: int = 0) -> list[bytes]:
    fields = {"partition": partition, "offset": 0, "member": "m", "generation": 1}
    return [
        r.payload for r in decode_batch(client.ask("CONSUME", topic="orders", **fields)).records
    ]


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.slow
def test_clients_cannot_take_the_descriptors_of_storage_and_health(tmp_path: Path) -> None:
    with served(tmp_path) as broker, Client(broker.port) as client, ExitStack() as stack:
        client.ask("CREATE", topic="orders", partitions=100, event_sourcing="true")
        for port, count in (
            (broker.port, 320),
            (broker.health_port, 60),
            (broker.metrics_port, 60),
        ):
            for _ in range(count):
                stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        wait_for(lambda: any("further clients wait" in line for line in broker.logged("warn")))
        for key in range(300):
            client.ask("APPEND_STREAM", topic="orders", key=key, version=1, message="x")
        assert fetch(broker.health_port, "/ready").status == 200
        assert b"cursus_broker_ready 1.0" in fetch(broker.metrics_port, "/metrics").body
        assert not broker.logged("error")
        assert len(broker.logged("warn")) < 6
        assert "the limit of 300 open files permits only" in broker.logged("warn")[0]

        with socket.create_connection(("127.0.0.1", broker.health_port), 60) as silent:
            begun = time.monotonic()
            silent.sendall(b"GET /rea")
            with suppress(ConnectionResetError):
                assert silent.recv(100) == b""
            assert time.monotonic() - begun > 4


@pytest.mark.slow
def test_a_write_waits_for_a_descriptor_and_loses_nothing(tmp_path: Path) -> None:
    first, second = b"a" * 700, b"b" * 700
    with served(tmp_path) as broker, Client(broker.port) as client, Client(broker.port) as other:
        client.ask("CREATE", topic="orders", partitions=1)
        # The first record needs the files of the log, and the second one a new segment.
        for episode, payload in enumerate((first, second), 1):
            broker.limit(3)
            client.send(Command.PUBLISH, batch(payload))
            wait_for(lambda: len(broker.logged("error")) >= episode)  # noqa: B023
            refusal = other.refusal("PUBLISH", **ORDERS, message="refused")
            assert (refusal.reply.retryable, refusal.fields["outcome"]) == (True, "not_accepted")
            assert "Too many open files" in refusal.fields["reason"]
            broker.limit(300)
            assert json.loads(client.reply())["last_offset"] == episode - 1
        assert fetch(broker.health_port, "/ready").status == 200
        assert len(broker.logged("error")) == 2
    with RunningBroker(tmp_path / "logs") as again, again.client() as client:
        assert payloads(client) == [first, second]


@pytest.mark.slow
@pytest.mark.parametrize("failing", [".log", ".index", "/orders"])
def test_a_roll_that_fails_at_any_file_is_completed_later(failing: str, tmp_path: Path) -> None:
    failures = []

    def observe(operation) -> None:
        opens = operation.kind in {"create", "sync_directory"}
        if failures and opens and operation.path.endswith(failing):
            raise failures.pop()

    wanted = [bytes([number]) * 700 for number in range(65, 69)]
    machine = this_machine(Durable(observe))
    with RunningBroker(tmp_path, machine, log_segment_bytes=1024) as broker, broker.client() as one:
        one.ask("CREATE", topic="orders", partitions=1)
        one.ask("PUBLISH", **ORDERS, message="x")
        wait_for((tmp_path / "orders" / layout.hwm_file_name(0)).exists)
        wait_for(lambda: not broker.partition("orders", 0).dirty)
        failures.append(OSError(errno.EMFILE, "Too many open files"))
        requests = [one.wire.request(Command.PUBLISH, batch(item))[1] for item in wanted]
        one.socket.sendall(b"".join(piece for pieces in requests for piece in pieces))
        assert [json.loads(one.reply())["last_offset"] for _ in range(4)] == [1, 2, 3, 4]
        assert not failures
    with RunningBroker(tmp_path) as again, again.client() as client:
        assert payloads(client) == [b"x", *wanted]


class SmallDisk(Durable):
    """A disk of ``size`` bytes for logs. A write that does not fit fails."""

    def __init__(self, folder: Path, size: int) -> None:
        super().__init__(self._observe)
        self.folder, self.size = folder, size

    def _observe(self, operation) -> None:
        if operation.kind == "write" and len(operation.data) > self.free_bytes(""):
            raise OSError(errno.ENOSPC, "No space left on device")

    def free_bytes(self, path: str) -> int:
        return self.size - sum(log.stat().st_size for log in self.folder.glob("*/*.log"))


@pytest.mark.slow
def test_all_partitions_share_one_reserve(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    disk = SmallDisk(tmp_path, 3 << 20)
    with (
        RunningBroker(tmp_path, this_machine(disk), storage_min_free_bytes=1 << 20) as broker,
        ExitStack() as stack,
    ):
        clients = [stack.enter_context(broker.client()) for _ in range(8)]
        clients[0].ask("CREATE", topic="orders", partitions=8)

        def burst() -> int:
            for partition, client in enumerate(clients):
                client.send(Command.PUBLISH, batch(bytes(200_000), partition=partition))
            accepted = 0
            for client in clients:
                with suppress(RefusedError):
                    accepted += bool(client.reply())
            return accepted

        assert sum(burst() for _ in range(4)) == 10
        assert disk.free_bytes("") >= 1 << 20
        assert "insufficient filesystem headroom" in broker.storage.space.describe_shortage()
        disk.size = 1 << 30
        wait_for(lambda: burst() == 8)
        assert broker.storage.space.describe_shortage() is None
    (line,) = errors(caplog)
    assert "writes are refused" in line


def test_writes_that_wait_for_the_disk_count_against_the_free_space(tmp_path: Path) -> None:
    controls = Controls()
    controls.machine.files.free_bytes = lambda _: 3 << 20
    with (
        RunningBroker(tmp_path, controls.machine, storage_min_free_bytes=1 << 20) as broker,
        broker.client() as client,
        broker.client() as other,
    ):
        client.ask("CREATE", topic="orders", partitions=2)
        with controls.paused():
            client.send(Command.PUBLISH, batch(bytes(1_500_000)))
            assert controls.fsync_waits.wait(60)
            broker.storage.space.describe_shortage()  # reads the free space again
            assert "have to stay" in str(other.refusal("PUBLISH", **ORDERS, message="x" * 10**6))
        client.reply()


@pytest.mark.parametrize(
    ("broken", "command", "fields", "expected"),
    [
        ("/orders/", "PUBLISH", ORDERS | {"message": "x"}, "topic orders, partition 0, accepts no"),
        (layout.JOURNAL, "INIT_PRODUCER_ID", {"transactional_id": "t"}, "transactions fail"),
        (layout.MANIFEST, "CREATE", {"topic": "more"}, "the manifest could not be saved"),
    ],
)
def test_a_failed_write_is_logged_once(broken, command, fields, expected, tmp_path, caplog) -> None:
    controls = Controls()
    with RunningBroker(tmp_path, controls.machine) as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        controls.broken = broken
        for _ in range(5):
            client.refusal(command, **fields)
    (line,) = errors(caplog)
    assert expected in line
    assert "Input/output error" in line


def test_a_shutdown_runs_no_job_for_a_clean_partition(tmp_path: Path, monkeypatch) -> None:
    closed = []
    monkeypatch.setattr(
        "cursus.storage.log.partition_files.PartitionFiles.close",
        lambda files: (closed.append(files.paths), files.release_files()),
    )
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=20)
        assert not any(payloads(client, partition) for partition in range(20))
        client.ask("PUBLISH", **ORDERS, partition=7, message="x")
    assert [paths.partition for paths in closed if paths.topic == "orders"] == [7]


def test_only_the_field_acks_decides_about_the_answer(tmp_path: Path) -> None:
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        assert b'"last_offset":0' in client.ask(
            "PUBLISH", **ORDERS, acks=1, key="k acks=0", message="x"
        )
        client.ask("PUBLISH", **ORDERS, key="k acks=0", acks=1, message="x")
        client.ask("PUBLISH", **ORDERS, key="k acks=0", message="x")
        client.begin("PUBLISH", **ORDERS, acks=0, key="k acks=1", message="x")
        assert b'"last_offset":4' in client.ask("PUBLISH", **ORDERS, message="x")


def test_the_broker_warns_about_groups_that_miss_records(tmp_path: Path, caplog) -> None:
    beyond = "committed offset 10 for topic orders, partition 0, but the log ends at 3"
    with RunningBroker(tmp_path) as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        for _ in range(3):
            client.ask("PUBLISH", **ORDERS, message="x")
        me = {"topic": "orders", "group": "billing"}
        joined = client.values("JOIN_GROUP", **me, member="m")
        me |= {"member": joined["member"], "generation": joined["generation"], "partition": 0}
        client.ask("COMMIT_OFFSET", **me, offset=3)
        assert "billing" not in caplog.text
        client.ask("COMMIT_OFFSET", **me, offset=10)
        client.ask("CONSUME", **me, offset=0)
        assert caplog.text.count(beyond) == 1
    with RunningBroker(tmp_path):
        assert caplog.text.count(beyond) == 2


def users(**tokens: str) -> str:
    entries = [{"principal": n, "token": t, "permissions": ["*"]} for n, t in tokens.items()]
    return f"sasl_users: {json.dumps(entries)}\n"


@pytest.mark.slow
def test_a_hangup_turns_logins_on(tmp_path: Path) -> None:
    with served(tmp_path, "log_level: info") as broker, Client(broker.port) as earlier:
        earlier.ask("LIST")
        broker.hang_up(users(ann="t"), "closed 1 connection without a login")
        with pytest.raises((EOFError, ConnectionError)):
            earlier.ask("LIST")
        broker.hang_up("", "the old configuration stays in use")
        with Client(broker.port) as later:
            assert later.refusal("LIST").code == "authentication_required"
            later.ask("AUTH", principal="ann", token="t")
            later.ask("LIST")


@pytest.mark.slow
def test_a_hangup_replaces_the_users(tmp_path: Path) -> None:
    with (
        served(tmp_path, users(stays="s", changes="old", goes="g")) as broker,
        ExitStack() as stack,
    ):

        def logged_in(principal: str, token: str) -> Client:
            client = stack.enter_context(Client(broker.port))
            client.ask("AUTH", principal=principal, token=token)
            return client

        stays, *lost = logged_in("stays", "s"), logged_in("changes", "old"), logged_in("goes", "g")
        broker.hang_up(users(stays="s", changes="new", comes="c"), "closed 2 connections")
        for client in lost:
            with pytest.raises((EOFError, ConnectionError)):
                client.ask("LIST")
        for wrong in (("changes", "old"), ("goes", "g")):
            with pytest.raises(RefusedError, match="authentication_failed"):
                logged_in(*wrong)
        logged_in("changes", "new")

        broker.hang_up("sasl_users: [", "the old configuration stays in use")
        broker.hang_up("enable_sasl: false", "need a restart: enable_sasl")
        logged_in("comes", "c")
        stays.ask("LIST")
        anybody = stack.enter_context(Client(broker.port))
        assert anybody.refusal("LIST").code == "authentication_required"
