"""Transactions that pass through the broker's coordinator, so the journal has all their frames."""

import os
from contextlib import contextmanager
from unittest.mock import patch

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.formats.record import Record, decode


class Teller:
    """Writes to the topics debits, credits and audit, which have one partition each."""

    def __init__(self, storage):
        self.storage = storage
        for topic in {"debits", "credits", "audit"}.difference(storage.topics):
            storage.create_topic(topic, {"partitions": 1})

    def commit(self, name, **values_by_topic):
        """A topic such as ``debits_1`` stands for another partition than the first."""
        self.storage.run(self._commit(name, values_by_topic))

    async def _commit(self, name, values_by_topic):
        engine = self.storage.inner
        state = engine.coordinator.initialise(name)
        owner = Owner(name, state.producer, state.epoch)
        engine.coordinator.begin(owner)
        pairs = [(topic, it) for topic, text in values_by_topic.items() for it in text.split()]
        for number, (where, value) in enumerate(pairs, 1):
            topic, _, partition = where.partition("_")
            request = StageRequest(number, topic, int(partition or 0), "key", value)
            engine.coordinator.stage_record(owner, request, request.partition)
        engine.coordinator.decide(owner)
        await engine.transactions.finish(name)

    def transfer(self, numbers, name="teller"):
        """Transfer n moves 10 + n. The name can have a placeholder for n."""
        for n in numbers:
            self.commit(name.format(n), debits=f"{n}={-10 - n}", credits=f"{n}={10 + n}")

    def publish(self, topic, values):
        self.storage.publish(topic, 0, [Record(payload=it.encode()) for it in values])

    def truncate(self, topic):
        self.storage.truncate_topic(topic, self.storage.topics[topic].revision)

    def recreate(self, topic):
        self.storage.delete_topic(topic)
        self.storage.create_topic(topic, {"partitions": 1})


@contextmanager
def run_teller(logs):
    with patch("os.fsync", lambda _: None), BlockingRuntime.start(str(logs)) as runtime:
        yield Teller(runtime.storage)


def list_frames(logs, topic, base=0):
    """Return the path of a segment, and the start, the stop and the record of each frame."""
    path = logs / topic / layout.segment_log(0, base)
    data, start, frames = path.read_bytes(), 0, []
    while start < len(data):
        stop = start + 4 + int.from_bytes(data[start : start + 4])
        frames.append((start, stop, decode(data[start + 4 : stop])))
        start = stop
    return path, frames


def zero_frames(logs, topic, offsets, *, spared=0):
    """Zero a range of offsets, except for its first ``spared`` bytes."""
    path, frames = list_frames(logs, topic)
    start, stop = frames[offsets[0]][0] + spared, frames[offsets[-1]][1]
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(stop - start))


def cut_unnoticed(logs, topic, offset, base=0):
    """Cut a log before an offset, and remove the checkpoints that would show it."""
    path, frames = list_frames(logs, topic, base)
    os.truncate(path, frames[offset - base][0])
    for name in (layout.hwm_file_name(0), layout.producers_file_name(0)):
        (logs / topic / name).unlink()
