"""A real broker on which a test follows printed steps, or those of the manual."""

import shutil
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from campaigns.incidents.recovery import Operator

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from support.rides import accept_loss, copy


def make_names(prefix, stop, start=0):
    return [f"{prefix}{number}" for number in range(start, stop)]


class Site(Operator):
    """A broker with the topic "first", and helpers that make and read its history."""

    def __init__(self, work):
        mishap = SimpleNamespace(
            files={},
            days=SimpleNamespace(set_times=lambda *_, **__: None),
            interruption=(None, False, 0),
            older=SimpleNamespace(records=()),
            named=(),
            full=False,
            forbidden=None,
        )
        super().__init__(work, mishap)
        self.create("first")

    @contextmanager
    def storage(self):
        with BlockingRuntime.start(str(self.logs)) as runtime:
            yield runtime.storage

    def create(self, topic, **settings):
        with self.storage() as storage:
            storage.create_topic(topic, {"partitions": 1, **settings})

    def send(self, topic, values, *, partition=0, roll=False):
        with self.storage() as storage:
            records = [Record(key=it.encode(), payload=it.encode()) for it in values]
            storage.publish(topic, partition, records)
            if roll:
                storage.partition(topic, partition).roll()

    def commit(self, group, topic, *offsets, pattern=None):
        with self.storage() as storage:
            storage.register_group(group, pattern or topic, len(offsets))
            storage.commit_offsets(group, topic, dict(enumerate(offsets)))

    def truncate(self, topic):
        with self.storage() as storage:
            storage.truncate_topic(topic, 1)

    def back_up(self, name):
        self.backups.append(copy(self.logs, self.work / name))

    def put_back(self, name, part):
        shutil.rmtree(self.logs / part)
        copy(self.work / name / part, self.logs / part)

    def take(self, verdict):
        """Run the numbered steps, accept any loss, and leave the broker running."""
        for command in filter(None, (step["command"] for step in verdict["way_out"])):
            self.run(accept_loss(command))

    def read(self, topic, group=None):
        option = f" --group {group}" if group else " --from earliest"
        return self.run(f"cursus consume {topic}{option} --until end").split()


@pytest.fixture
def site(tmp_path):
    found = Site(tmp_path)
    yield found
    found.run("systemctl stop cursus")
