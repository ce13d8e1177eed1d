"""Run the taxi application for three simulated days, with a backup after each.

The result is the healthy history into which ``scenarios.py`` injects faults. Three more days can
follow a recovery.
"""

import os
import random
import tempfile
import time
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from campaigns.incidents.application import AGGREGATES, OFFICE, TOPICS, Application, Ledger
from campaigns.incidents.history import Files, copy_of, put
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.storage.disk.durable import Durable
from cursus.storage.log.checksum_file import ChecksumWriter
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log_settings import LogSettings

OFFSETS, JOURNAL = "__consumer_offsets", "__transaction_state.journal"
#: Consecutive seeds share a history.
PER_HISTORY = 25
#: From this seed on, a history has large values and more compacted segments, and every other
#: history is aged.
WITNESSED_FROM = 1_000_000
#: From this seed on, the groups of rides begin with one partition, and grow between the backups.
#: Every other history is like those from ``WITNESSED_FROM`` on.
GROWN_FROM = 2_000_000
#: In an aged history, the days that have passed since each stop. Records expire after seven.
AGES = (10, 3)


def is_witnessed(seed: int) -> bool:
    return WITNESSED_FROM <= seed < GROWN_FROM or (
        seed >= GROWN_FROM and seed // (2 * PER_HISTORY) % 2 == 1
    )


def make_settings(checksums: bool) -> Settings:
    """The offset indexes are small, because the printed commands copy and compare every byte."""
    return Settings(log=LogSettings(log_index_size_bytes=512, log_record_checksums=checksums))


class CrashImage(NamedTuple):
    """What ``kill -9`` would leave, and the ledger that the next broker must honour.

    ``write`` is the file and the data of the append that comes next, if one does.
    """

    files: Files
    ledger: Ledger
    write: tuple[str, bytes] | None = None
    in_commit: bool = False


@dataclass
class Days:
    """``stops`` has the end of each day. ``moments`` has every change of a file on the last day.

    If a recovery came before the first day, ``earlier`` has the stops before that recovery.
    """

    stops: list[CrashImage] = field(default_factory=list)
    moments: list[CrashImage] = field(default_factory=list)
    earlier: list[CrashImage] = field(default_factory=list)
    aged: bool = False
    checksums: bool = True

    @property
    def settings(self) -> Settings:
        return make_settings(self.checksums)

    def set_times(self, files: Files, root: Path, now: int):
        """In an aged history, give each file the time of the first stop that had these bytes."""
        stops = [(stop, AGES[0] + 1) for stop in self.earlier]
        stops += zip(self.stops, AGES, strict=False)
        ages = {
            name: next((age for stop, age in stops if stop.files.get(name) == file), 0)
            for name, file in (files.items() if self.aged else ())
            if name != layout.CHECKSUM_LIST
        }
        for name in files if ages else ():
            os.utime(root / name, (now - ages.get(name, min(ages.values())) * 86_400,) * 2)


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
            yield CrashImage(files, ledger, write, in_commit)
            if write and (write[0] != JOURNAL or b'"committing"' in write[1]):
                ledger, in_commit = application.ledger, in_commit or write[0] == JOURNAL


def _append_at_another_time(writer, base, batches, second, append=ChecksumWriter.append):
    """The days take a few seconds, in which a record could get its neighbour's time unnoticed."""
    append(writer, base, batches, second and second - batches[0].first * 7919 % 3600)


@patch.object(ChecksumWriter, "append", _append_at_another_time)
def run_days(seed: int, root: Path, checksums: bool, earlier=(), ledger=None) -> Days:
    """With ``earlier`` days, ``root`` is their recovery, and holds the records of ``ledger``."""
    rng = random.Random(f"days {seed}" + " again" * bool(earlier))
    witnessed = is_witnessed(seed * PER_HISTORY)
    grows = seed * PER_HISTORY >= GROWN_FROM and not earlier
    days = Days(earlier=list(earlier), aged=witnessed and seed % 2 == 1, checksums=checksums)
    recorder = Recorder(root)
    machine = replace(this_machine(Durable(recorder.observe)), compact=compact_copies)
    app = Application(None, rng, ledger or Ledger(), serial=1_000 * bool(earlier))
    for day in range(3):
        if day == 2:
            days.set_times(days.stops[1].files, root, int(time.time()))
        with BlockingRuntime.start(str(root), days.settings, machine) as runtime:
            app.storage = runtime.storage
            if grows:
                _grow_groups(app, day)
            app.set_up()
            if days.aged and day:
                _age(app, day)
            _open_the_office(app, len(earlier) + day, witnessed)
            [_first_morning, _second_morning, _third_morning][day](app)
            for step in list_work(app):
                if day == 2:
                    days.moments += recorder.moments_of(step, app)
                else:
                    step()
        days.stops.append(CrashImage(copy_of(root), app.ledger))
    return days


def run_broker_on(start: CrashImage, settings: Settings, rng, work) -> CrashImage:
    """What a broker makes of a directory while ``work`` gets the application."""
    with tempfile.TemporaryDirectory() as name:
        put(start.files, Path(name))
        with BlockingRuntime.start(name, settings) as runtime:
            work(app := Application(runtime.storage, rng, start.ledger, serial=5_000))
        return CrashImage(copy_of(Path(name)), app.ledger)


def another_day(app):
    """Less work than on a usual day, or as much."""
    app.set_up()
    steps = list(list_work(app))
    for step in steps[: app.rng.choice([4, len(steps) // 3, len(steps)])]:
        step()


def list_work(app):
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


def _grow_groups(app, day):
    """Register both groups of rides too small, and then grow one of them each morning."""
    if day == 0:
        app.configure("rides", **TOPICS["rides"])
        for group in ("billing", "notify"):
            app.storage.register_group(group, "rides", 1)
    else:
        app.storage.register_group("notify" if day == 1 else "billing", "rides", 2)


def _age(app, day):
    """The segments of the first day are closed on the second, and have expired on the third."""
    for where in product(("rides", "payments"), range(2)):
        if day == 1:
            app.storage.partition(*where).roll()
        else:
            app.expire(*where)


def _open_the_office(app, day, witnessed):
    """Access only narrows, so an older source of settings opens a topic.

    The revisions are high before a recovery, which begins them anew. The office has its own random
    numbers and works before the day begins, so that it does not change the story of a seed.
    """
    office = Application(app.storage, random.Random(day), app.ledger, app.serial)
    if day == 0:
        for topic, hours in product(("drivers", "wages"), (360, 720)):
            office.configure(topic, retention_hours=hours)
    elif day == 1:
        office.configure("wages", auth_policy="acl", read_acl=["hr", "temp"], write_acl=["hr"])
        office.configure("tariffs", cleanup_policy="compact")
    elif day == 4:
        office.configure("wages", read_acl=["hr"])
        office.configure("drivers", auth_policy="acl", read_acl=["hr"], write_acl=["hr"])
    office.publish("drivers", count=1)
    if witnessed:
        office.publish("drivers", count=3, padding=1500)
        app.storage.partition("tariffs", 0).roll()
        office.publish("tariffs", count=4, key="night", padding=100)  # enough to be compacted
    office.publish("wages")
    for key in ("night", f"zone-{day}"):
        office.publish("tariffs", count=1, key=key)
    if day % 3 == 2:
        app.storage.partition("tariffs", 0).roll()
        office.compact("tariffs")
        office.publish("tariffs", count=1, key=f"airport-{day}")
    if day:
        app.storage.checkpoint()
    app.ledger = office.ledger


def _first_morning(app):
    app.configure("trial", partitions=1)
    app.publish("trial")
    for key in AGGREGATES[:3]:
        app.append(key)


def _second_morning(app):
    """What a backup must not undo: a deletion, a truncation, and in some histories a growth."""
    app.delete("trial")
    app.truncate("offers")
    app.set_up()
    if app.rng.random() < 0.7:
        app.configure("trips", partitions=3)
    _roll(app)


def _third_morning(app):
    storage = app.storage
    _roll(app)
    app.expire("clicks", 0)
    if app.rng.random() < 0.3:
        for where in storage.partitions:
            if where[0] == OFFSETS:
                storage.compact(*where)
    if app.rng.random() < 0.5:
        storage.compact_journal()


def _roll(app):
    for (topic, _), log in app.storage.partitions.items():
        if topic == "clicks" or (topic not in OFFICE and app.rng.random() < 0.5):
            log.roll()
