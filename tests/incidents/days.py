"""Three days of the application, with a backup after each of the first two."""

import random
import tempfile
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.storage.durable import Durable
from cursus.storage.log_settings import LogSettings
from incidents.application import AGGREGATES, Application, Ledger
from incidents.history import Files, copy_of, put

OFFSETS, JOURNAL = "__consumer_offsets", "__transaction_state.journal"
#: Small offset indexes, because the printed commands copy and compare every byte.
SETTINGS = Settings(log=LogSettings(log_index_size_bytes=512))


class Moment(NamedTuple):
    """What ``kill -9`` would leave, and the ledger that the next broker must honour.

    ``write`` is the file and the data of the append that comes next, if one does.
    """

    files: Files
    ledger: Ledger
    write: tuple[str, bytes] | None = None
    in_commit: bool = False


@dataclass
class Days:
    """``stops`` has the end of each day. ``moments`` has every change of a file on the last day."""

    stops: list[Moment] = field(default_factory=list)
    moments: list[Moment] = field(default_factory=list)


class Recorder:
    """Copies the directory before each change that the engine makes during a step."""

    def __init__(self, root: Path):
        self.root, self.seen = root, None

    def observe(self, operation):
        if self.seen is not None and operation.kind in {"write", "create", "rename"}:
            name = str(Path(operation.path).relative_to(self.root))
            appends = operation.kind == "write" and name.endswith(
                (".log", JOURNAL, "snapshots.dat")
            )
            self.seen.append((copy_of(self.root), (name, operation.data) if appends else None))

    def moments_of(self, step, application):
        """A step counts from its first append on. In the journal, that is the decision."""
        ledger, self.seen, in_commit = application.ledger, [], False
        step()
        seen, self.seen = self.seen, None
        for files, write in seen:
            yield Moment(files, ledger, write, in_commit)
            if write and (write[0] != JOURNAL or b'"committing"' in write[1]):
                ledger, in_commit = application.ledger, in_commit or write[0] == JOURNAL


def live(seed: int, root: Path) -> Days:
    rng, days, recorder = random.Random(f"days {seed}"), Days(), Recorder(root)
    machine = this_machine(Durable(recorder.observe))
    app = Application(None, rng, Ledger())
    for day in range(3):
        with BlockingRuntime.start(str(root), SETTINGS, machine) as runtime:
            app.storage = runtime.storage
            app.set_up()
            [_first_morning, _second_morning, _third_morning][day](app)
            for step in _work(app):
                if day == 2:
                    days.moments += recorder.moments_of(step, app)
                else:
                    step()
        days.stops.append(Moment(copy_of(root), app.ledger))
    return days


def continued(start: Moment, rng, work) -> Moment:
    """What a broker makes of a directory while ``work`` gets the application."""
    with tempfile.TemporaryDirectory() as name:
        put(start.files, Path(name))
        with BlockingRuntime.start(name, SETTINGS) as runtime:
            work(app := Application(runtime.storage, rng, start.ledger, serial=5_000))
        return Moment(copy_of(Path(name)), app.ledger)


def another_day(app):
    """Less work than on a usual day, or as much."""
    app.set_up()
    steps = list(_work(app))
    for step in steps[: app.rng.choice([4, len(steps) // 3, len(steps)])]:
        step()


def _work(app):
    """Each round ends with unread records, so that a wrong position shows in both directions."""
    rng = app.rng
    for _ in range(3):
        steps = [partial(app.publish, "rides", number) for number in range(2)]
        steps += [partial(app.publish, topic) for topic in ("offers", "clicks")]
        steps += [app.append] * 4 + [app.save_snapshot, app.storage.checkpoint]
        steps += [partial(app.bill, 2, commit=False)] * (rng.random() < 0.3)
        yield from rng.sample(steps, len(steps))
        yield partial(app.bill, rng.randint(3, 6))
        for group in rng.sample(["notify", "audit", "mail"], 3):
            yield partial(app.read, group, rng.randint(2, 6))
        yield app.storage.checkpoint


def _first_morning(app):
    app.storage.create_topic("trial", {"partitions": 1})
    app.publish("trial")
    for key in AGGREGATES[:3]:
        app.append(key)


def _second_morning(app):
    """What a backup must not undo: a deletion, a truncation, and in some histories a growth."""
    storage = app.storage
    storage.delete_topic("trial")
    storage.truncate_topic("offers", storage.topics["offers"].revision)
    app.remove("trial")
    app.remove("offers")
    app.set_up()
    if app.rng.random() < 0.7:
        storage.create_topic("trips", {"partitions": 3, "event_sourcing": True})
    _roll(app)


def _third_morning(app):
    storage = app.storage
    _roll(app)
    storage.retain("clicks", 0)
    app.remove("clicks", below=storage.partition("clicks", 0).log_start)
    if app.rng.random() < 0.3:
        for where in storage.partitions:
            if where[0] == OFFSETS:
                storage.compact(*where)
    if app.rng.random() < 0.5:
        storage.compact_journal()


def _roll(app):
    for (topic, _), log in app.storage.partitions.items():
        if topic == "clicks" or app.rng.random() < 0.5:
            log.roll()
