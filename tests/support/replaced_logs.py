"""Write a store and its backup, in which the offsets of ``orders`` come to mean other records."""

import shutil
from dataclasses import dataclass

from cursus.formats.record import Record
from inspect_db.cli.program import run
from support.rides import translating
from support.timed_stores import TimedStore


@dataclass(frozen=True)
class Story:
    """100 records are sent to partition 0, and backed up. ``billing`` has committed ``read``.

    After the ``change``, which is ``pause`` seconds later, ``count`` records are sent to
    partition 0. ``billing`` then commits ``read`` again.
    """

    change: str
    count: int = 40
    pause: int = 60
    partitions: int = 2
    same_payloads: bool = False
    checksums: bool = True
    read: int = 30


def write_story(folder, story):
    """Return the log directory and the backup. A ``restore`` goes back to the first 20 records."""
    store, backup, earlier = TimedStore(folder / "logs"), folder / "backup", folder / "earlier"

    def send(storage, text, count):
        storage.publish("orders", 0, [Record(payload=b"%s %03d" % (text, n)) for n in range(count)])

    def commit(storage, partitions):
        storage.register_group("billing", "orders", partitions)
        storage.commit_offsets("billing", "orders", {0: story.read})

    with store.running(times=story.checksums) as storage:
        storage.create_topic("orders", {"partitions": 2})
        send(storage, b"old", 20)
    shutil.copytree(store.log_dir, earlier)
    with store.running(times=story.checksums) as storage:
        storage.publish("orders", 0, [Record(payload=b"old %03d" % n) for n in range(20, 100)])
        commit(storage, 2)
    shutil.copytree(store.log_dir, backup)
    if story.change == "restore":
        shutil.rmtree(store.log_dir)
        earlier.rename(store.log_dir)
    store.second = story.pause
    with store.running(times=story.checksums) as storage:
        if story.change == "truncate":
            storage.truncate_topic("orders", storage.topics["orders"].revision)
        elif story.change == "recreate":
            storage.delete_topic("orders")
            storage.create_topic("orders", {"partitions": story.partitions})
        send(storage, b"old" if story.same_payloads else b"new", story.count)
        commit(storage, story.partitions)
    return store.log_dir, backup


def write_expiring(folder):
    """Return a log directory with the offsets 10 to 39, and its backup with 0 to 34.

    Each record has its own second.
    """
    store, backup = TimedStore(folder / "logs"), folder / "backup"
    for seconds in (range(10), range(10, 35), range(35, 40)):
        if seconds.start == 35:
            shutil.copytree(store.log_dir, backup)
        with store.running() as storage:
            for second in seconds:
                store.write(second)
            if not seconds.start:
                storage.partitions["orders", 0].roll()
    for path in store.log_dir.glob(f"orders/partition_0_segment_{0:020}.*"):
        path.unlink()
    return store.log_dir, backup


def recover(log_dir):
    """Return a recovered directory, in which the records have offsets from 0."""
    recovered = log_dir.with_name("recovered")
    with translating():
        assert run(["recover", str(log_dir), "-o", str(recovered), "--allow-missing"]) == 0
    return recovered
