"""``kill -9`` of the real process under clients, again and again on one directory.

Nothing that was acknowledged is lost, nothing appears twice, no committed offset goes back, and
the inspector, which judges the directory all the time beside it, never refuses. The named queries
on the directory of the killed broker agree with the answers that its clients got.
"""

import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import inspect_db
from cursus.evidence.directory import LogDirectory
from cursus.replay.startup import plan
from cursus.wire.batch import Batch, BatchHead, decode_batch, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord
from server.running import Client, RefusedError, free_port, wait_for

PRODUCERS, MEMBERS, PARTITIONS = 14, 6, 4
#: Seconds of load before the end of a round, at most: a choice of moments, not a measure.
MAX_LOAD_SECONDS = 0.7


class Load:
    """Clients of one broker after the other, and what they were told."""

    def __init__(self, log_dir: Path, seed: int) -> None:
        self.log_dir = log_dir
        self.rng = random.Random(seed)
        self.port = 0
        self.round_is_over = False
        self.acknowledged: dict[str, int] = {}
        self.sequences: dict[str, int] = {}
        self.commits: set[tuple[int, int]] = set()
        #: Committed offset and unread records by partition, as the inspector reports them.
        self.inspected: dict[int, tuple[int, int]] = {}
        self.failures: list[str] = []

    @contextmanager
    def broker(self) -> Iterator[subprocess.Popen[bytes]]:
        """A process that serves clients."""
        self.port, health, metrics = free_port(), free_port(), free_port()
        flags = ("--log-dir", self.log_dir, "--port", self.port, "--health-port", health)
        words = [*map(str, flags), "--exporter-port", str(metrics), "--log-level", "error"]
        command = "from cursus.cli.main import main; main()"
        process = subprocess.Popen(
            [sys.executable, "-c", command, "serve", "--host", "127.0.0.1", *words]
        )
        try:
            for _ in range(600):
                with suppress(OSError):
                    Client(self.port).close()
                    break
                assert process.poll() is None, "the broker does not start"
                time.sleep(0.05)
            yield process
        finally:
            process.kill()
            process.wait()

    def produce(self, name: str) -> None:
        """Send numbered batches of one idempotent producer; repeat each until it is there."""
        partition = int(name[1:]) % PARTITIONS
        client: Client | None = None
        while not self.round_is_over:
            sequence = self.sequences.get(name, 0) + 1
            records = [
                WireRecord(payload=f"{name}-{n}".encode(), producer_id=name.encode(), sequence=n)
                for n in range(sequence, sequence + 3)
            ]
            batch = encode_batch(Batch(BatchHead(b"orders", partition, "all", True), records))
            try:
                client = client or Client(self.port)
                client.send(Command.PUBLISH, batch)
                client.reply()
            except RefusedError as error:
                self.failures.append(str(error))
                return
            except OSError, EOFError:
                client = None
                time.sleep(0.01)
                continue
            self.sequences[name] = sequence + 2
            self.acknowledged[name] = sequence + 2

    def consume(self, name: str) -> None:
        """A member that commits what it has read."""
        while not self.round_is_over:
            with suppress(OSError, EOFError, RefusedError), Client(self.port) as client:
                me = {"topic": "orders", "group": "readers"}
                words = client.values("JOIN_GROUP", **me, member=name)
                me |= {"member": words["member"], "generation": words["generation"]}
                name = words["member"]  # a join with this ID does not add another member
                while not self.round_is_over:
                    client.ask("HEARTBEAT", **me)
                    for partition in range(PARTITIONS):
                        self._read_and_commit(client, me, partition)

    def _read_and_commit(self, client: Client, me: dict[str, str], partition: int) -> None:
        """Read and commit; a partition of somebody else is refused."""
        found = client.ask("CONSUME", **me, partition=partition, offset=0)
        records = decode_batch(found).records
        if records:
            end = records[-1].offset + 1
            with suppress(RefusedError):
                client.ask("COMMIT_OFFSET", **me, partition=partition, offset=end)
                self.commits.add((partition, end))

    def inspect(self) -> None:
        """Judge the directory beside the broker."""
        while not self.round_is_over:
            with LogDirectory.at(str(self.log_dir)) as evidence:
                found = plan(evidence)
            if found.verdict == "refuses" and found.in_use is False:
                self.failures.append(f"refuses: {found.first_refusal}")
            time.sleep(0.05)

    def round(self, process: subprocess.Popen[bytes], end: signal.Signals) -> int:
        """Load for a while, then end the process."""
        self.round_is_over = False
        work = [(self.produce, f"p{n}") for n in range(PRODUCERS)]
        work += [(self.consume, f"m{n}") for n in range(MEMBERS)]
        threads = [threading.Thread(target=job, args=(name,)) for job, name in work]
        threads.append(threading.Thread(target=self.inspect))
        before = len(self.commits)
        for thread in threads:
            thread.start()
        with suppress(AssertionError):  # the threads must end before the test fails
            wait_for(lambda: len(self.commits) > before)
        time.sleep(self.rng.uniform(0.2, MAX_LOAD_SECONDS))
        process.send_signal(end)
        status = process.wait(30)
        self.round_is_over = True
        for thread in threads:
            thread.join()
        assert len(self.commits) > before, "no commit was acknowledged in this round"
        return status

    def query(self) -> None:
        """Compare the named queries with the answers that the clients got."""
        path = self.log_dir.with_name("killed.db")
        inspect_db.build(self.log_dir, path, jobs=1)
        with inspect_db.open(path) as database:
            history = database.query("offset_history", group="readers").dicts()
            assert self.commits <= {(row["partition"], row["committed_offset"]) for row in history}
            (life,) = database.query("group_lives", group="readers").dicts()
            assert (life["epoch"], life["topic"], life["ended"]) == (1, "orders", None)
            for name in ("offset_losses", "disputed_offsets", "rejected_records", "producer_gaps"):
                assert not database.query(name).rows, name
            self.inspected = {
                row["partition"]: (row["committed_offset"] or 0, row["unread"])
                for row in database.query("unread", group="readers").dicts()
            }
        path.unlink()

    def check(self) -> None:
        """What was acknowledged is there, once and in order; offsets did not go back."""
        client = Client(self.port)
        sequences_by_producer: dict[str, list[int]] = {}
        for partition in range(PARTITIONS):
            next_offset = 0
            while True:
                data = client.ask(
                    "CONSUME", topic="orders", partition=partition, offset=next_offset,
                    member="check", group=f"check-{partition}", generation=0, batch=8192,
                )  # fmt: skip
                records = decode_batch(data).records
                if not records:
                    break
                for record in records:
                    name, number = record.payload.decode().split("-")
                    sequences_by_producer.setdefault(name, []).append(int(number))
                next_offset = records[-1].offset + 1
            words = client.values(
                "FETCH_OFFSET", topic="orders", partition=partition, group="readers"
            )
            offset = int(words["offset"])
            assert all(
                offset >= acknowledged_offset
                for number, acknowledged_offset in self.commits
                if number == partition
            )
            assert (offset, next_offset - offset) == self.inspected.get(partition, (0, next_offset))
        for name, numbers in sequences_by_producer.items():
            assert numbers == list(range(1, len(numbers) + 1)), f"{name} has gaps or repetitions"
            self.sequences[name] = max(self.sequences.get(name, 0), len(numbers))
        for name, last in self.acknowledged.items():
            assert len(sequences_by_producer.get(name, ())) >= last, f"{name}: {last} acknowledged"


@pytest.mark.slow
def test_a_killed_broker_keeps_its_word(
    tmp_path: Path, pytestconfig: pytest.Config, campaign_seed: int
) -> None:
    load = Load(tmp_path / "logs", 1 + campaign_seed)
    rounds = int(pytestconfig.getoption("--server-kill-rounds"))
    for number in range(rounds + 1):
        with load.broker() as process:
            client = Client(load.port)
            if not number:
                client.ask("CREATE", topic="orders", partitions=PARTITIONS)
            else:
                load.check()
            client.close()
            last = number == rounds
            status = load.round(process, signal.SIGTERM if last else signal.SIGKILL)
            assert status == (0 if last else -signal.SIGKILL)
            assert not load.failures, load.failures[:3]
        load.query()
    with load.broker():
        load.check()
    assert load.acknowledged
