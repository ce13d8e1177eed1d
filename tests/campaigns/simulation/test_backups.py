"""Test backups under load: in the simulation, with mutants, and with real processes.

``make simulate`` runs more seeds.
"""

import json
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import pytest
from server.running import wait_for
from support.broker_process import BrokerProcess

from campaigns.simulation.backups import known_before, simulate_backups
from campaigns.simulation.bank_audit import BankLedger, read_committed_data
from campaigns.simulation.bank_clients import open_bank
from campaigns.simulation.campaign import format_violation
from campaigns.simulation.mutants import Mutant
from campaigns.simulation.worker_processes import SETTINGS, Worker, ask
from cursus.backup import copy_files
from cursus.backup.staging import back_up
from cursus.client.sync import Client, Producer
from cursus.evidence.backup_validation import validate_backup
from cursus.evidence.directory import LogDirectory
from cursus.storage.disk.cut import Cut

#: If a change of the code has moved a bug away from its seed, this many other seeds are tried.
MAX_SEEDS = 100
#: Events that must occur in the runs; otherwise the seeds do not test them.
REQUIRED_EVENTS = {
    *("backups with transfers", "backups with retained segments", "cuts lost"),
    *("backups with compacted segments", "topics deleted", "topics truncated", "topics grown"),
}
_before = Cut.prepare_for_change


def _sizes_at_the_listing(self, path, change) -> None:
    """Like tar, take each file at the moment at which the walk reaches it."""
    if change != "status" or self._files.status(path) is None:
        _before(self, path, change)


MUTANTS = [
    (Mutant("the cut is not atomic", ((Cut, "prepare_for_change", _sizes_at_the_listing),)), 0),
    (Mutant("copies later index entries", ((copy_files, "log_bytes", lambda *_: None),)), 0),
]


def test_each_backup_starts_and_has_what_was_acknowledged(size) -> None:
    counts: Counter[str] = Counter()
    for seed in range(MAX_SEEDS):
        report = simulate_backups(seed)
        assert report.violation is None, format_violation(report)
        counts += report.counts
        if seed >= size(3, 30) and set(counts) >= REQUIRED_EVENTS:
            break
    assert set(counts) >= REQUIRED_EVENTS


@pytest.mark.parametrize(("bug", "seed"), MUTANTS, ids=[bug.broken for bug, _ in MUTANTS])
def test_a_mutant_is_found(bug: Mutant, seed: int) -> None:
    with bug.applied():
        violations = (simulate_backups(item).violation for item in [seed, *range(MAX_SEEDS)])
        assert any(text and text.startswith("valid:") for text in violations)


def change_topics(address: str, done: Event) -> None:
    """Let topics come and go, with records, until ``done``."""
    with Client(address) as client:
        while not done.is_set():
            client.create_topic("guest", 3)
            with Producer(client) as producer:
                producer.put("guest", "x" * 100_000)
            client.truncate_topic("guest", client.topic("guest").revision)
            client.delete_topic("guest")


def test_backups_of_a_busy_broker_validate_and_are_served(tmp_path: Path, size) -> None:
    rng, book, backups = random.Random(1), BankLedger(), []
    small = {"log_segment_bytes": 1 << 20, "log_index_size_bytes": 1 << 20}
    with ExitStack() as stack:
        broker = stack.enter_context(BrokerProcess(tmp_path / "logs", **SETTINGS, **small))
        ask(broker, open_bank)
        worker = Worker("a", broker.address, tmp_path / "notes", book)
        stack.callback(worker.kill)
        worker.start(rng.getrandbits(64))
        done = Event()
        guests = stack.enter_context(ThreadPoolExecutor(1)).submit(
            change_topics, broker.address, done
        )
        stack.callback(done.set)
        for number in range(size(1, 50)):
            wait_for(lambda orders=worker.orders(): worker.orders() > orders, 120)  # noqa: B008
            before = BankLedger()
            for line in (tmp_path / "notes").read_bytes().split(b"\n")[:-1]:
                before.note(*json.loads(line))
            backups.append((before, back_up(str(broker.log_dir), f"{tmp_path}/{number}").path))
    guests.result()
    for before, path in backups:
        with LogDirectory.at(path) as evidence:
            assert validate_backup(evidence).problem is None
        with BrokerProcess(Path(path), **small) as restored:
            known_before(before, book).check(ask(restored, read_committed_data))
