"""One round of the benchmark in ``checksums``, as a program that also runs with earlier releases.

    python -P checksums_workload.py DIRECTORY RECORDS [off]

It prints the CPU seconds of each kind of work as JSON.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cursus.client.sync import Client, Consumer, Producer
from cursus.testing import Broker

VALUE = b"x" * 100


def _find_broker() -> int:
    children = Path("/proc/self/task").glob("*/children")
    return int("".join(path.read_text() for path in children))


def _read_cpu_seconds(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # what ``clock_getcpuclockid`` returns on Linux


def _read_peak_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def measure(directory: str, records: int, settings: dict[str, bool]) -> dict[str, float]:
    """Publish, consume, restart and check one store."""
    figures: dict[str, float] = {}

    @contextmanager
    def timing(name: str) -> Iterator[None]:
        pid = _find_broker()
        own, other = time.process_time(), _read_cpu_seconds(pid)
        yield
        figures[f"{name}_broker"] = _read_cpu_seconds(pid) - other
        figures[name] = figures[f"{name}_broker"] + time.process_time() - own

    with Broker(directory, **settings) as broker, Client(broker.address) as client:
        for topic in ("single", "bulk"):
            client.create_topic(topic, partitions=1)
        waits = []
        with timing("send"), Producer(client) as producer:
            for _ in range(min(records // 100, 2000)):
                began = time.perf_counter()
                producer.send("single", VALUE)
                waits.append(1000 * (time.perf_counter() - began))
        for percent in (50, 99):
            figures[f"ack_p{percent}_ms"] = sorted(waits)[len(waits) * percent // 100]
        with timing("bulk"), Producer(client) as producer:
            for _ in range(records):
                producer.put("bulk", VALUE)
        with timing("consume"), Consumer(client, "bulk", until="end") as consumer:
            assert sum(1 for _ in consumer) == records
        figures["serving_mib"] = _read_peak_mib(_find_broker())
        broker.restart()
        figures["start"] = _read_cpu_seconds(_find_broker())
        figures["start_mib"] = _read_peak_mib(_find_broker())
        broker.stop()
    before = os.times()
    command = [str(Path(sys.executable).with_name("inspect-db")), "verdict", directory]
    subprocess.run(command, check=True, capture_output=True)
    figures["verdict"] = sum(os.times()[2:4]) - sum(before[2:4])
    return figures


if __name__ == "__main__":
    off = {"log_record_checksums": False} if sys.argv[3:] else {}
    print(json.dumps(measure(sys.argv[1], int(sys.argv[2]), off)))
