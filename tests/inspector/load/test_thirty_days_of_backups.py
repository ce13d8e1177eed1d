"""Thirty days of a broker with nightly backups, against a ledger.

The engine rolls, compacts and deletes segments by its own timers, on a simulated clock. The ledger
has what the application and the operator did. Each action has a second of its own, which identifies
its record.
"""

import copy as copying
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest
from support.broker_process import BrokerProcess
from support.database_help import rows
from support.operations_ledger import Action, by_partition, in_order, list_moves, read_actions
from support.rides import copy, translating, zero
from support.upkeep_help import HOUR, ManualMachine, store
from support.warm_commands import warm_commands

import inspect_db
from cursus.backup import restore_line
from cursus.backup.replace import replacement
from cursus.backup.series import checks
from cursus.backup.series.request import Request
from cursus.backup.series.run import run_series
from cursus.broker.settings import Settings
from cursus.formats.metadata.journal import Message, StagedOffset, StagedRecord
from cursus.formats.record import Record
from cursus.host.birth import read_birth_ns
from cursus.storage.disk import durable
from cursus.storage.log_settings import LogSettings
from inspect_db.cli.program import run
from inspect_db.incident.series_check import compute_verdict

SECOND, DAY = 10**9, 24 * HOUR
COMMIT, REGISTRATION, TOMBSTONE = "offset_snapshot", "group_registration", "group_tombstone"
PARTITIONS = {"rides": 2, "clicks": 1, "payments": 1}
#: The group billing commits in transactions.
TOPIC_OF = dict.fromkeys(("billing", "notify", "audit", "mail"), "rides") | {"search": "clicks"}
#: The hours of a day at which the application works. The nightly run is at hour 0.
WORKING_HOURS = (3, 9, 15, 21)
#: The private broker of a recovery has the real clock, so this is the simulated time of now.
RECOVERY_AT = 28 * DAY + 23 * HOUR
#: The commits of one group fill this in three days.
BUSY_SEGMENT_BYTES = 3 * 2 * len(WORKING_HOURS) * 400


def format_second(nanoseconds):
    return datetime.fromtimestamp(nanoseconds // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%S")


class Entry(NamedTuple):
    """A commit, a registration or a deletion. Only a commit has a revision and offsets."""

    at: str
    kind: str
    group: str
    epoch: int
    revision: int | None = None
    offsets: tuple = ()


class Loss(NamedTuple):
    last_commit: Entry
    deletion: Entry
    registration: Entry
    cause: str


class Restore(NamedTuple):
    """A restore, with the last entry that it has ``kept``, and those that it has ``undone``."""

    at: str
    source: str
    archive: str
    kept: Entry
    undone: list


@dataclass
class Ledger:
    """What was done. A restore takes the ledger back with the log directory."""

    entries: list = field(default_factory=list)
    losses: list = field(default_factory=list)
    restores: list = field(default_factory=list)
    actions: list = field(default_factory=list)

    def find_last(self, group):
        return next((it for it in reversed(self.entries) if it.group == group), None)

    def find_offsets(self):
        return {it.group: it.offsets for it in self.entries}


class Month:
    """A broker with its application, its nightly run, and an operator."""

    def __init__(self, root, settings, stack, monkeypatch):
        self.root, self.log_dir, self.series = root, root / "data", root / "backups"
        self.series.mkdir()
        self.settings = settings
        self.world, self.broker = ManualMachine(), stack.enter_context(ExitStack())
        self.day_zero = (self.world.now // SECOND - 60) * SECOND - RECOVERY_AT
        self.world.now, self.day = self.day_zero + 2 * HOUR, 0
        self.ledger, self.births, self.upkeep = Ledger(), {}, Counter()
        #: The ledger at the time of each backup, by the time in its name.
        self.ledgers = {}
        #: The first and last second of the recovery, and the backups from before it.
        self.recovery, self.before_recovery = ("", ""), set()
        #: The same for the repair, whose command has the real clock too.
        self.repaired = ("", "")
        monkeypatch.setattr(durable, "read_birth_ns", self.read_birth)
        monkeypatch.setattr(restore_line, "read_clock", self.read_clock)
        self.start()
        for topic, count in PARTITIONS.items():
            self.create(self.tick(), topic, partitions=count)
        # An update gives way to a full build if more than half of a database changes.
        self.create(self.tick(), "fares", partitions=1, retention_hours=24_000)
        self.storage.publish("fares", 0, [Record(payload=b"fare" * 25)] * 3000)
        for group in TOPIC_OF:
            self.register(group)

    # -- time --------------------------------------------------------------------------------

    def read_clock(self):
        return datetime.fromtimestamp(self.world.now // SECOND, UTC)

    def read_birth(self, path):
        """No program can set a birth time, so a file is born when the engine first sees it."""
        identity = path, os.lstat(path).st_ino, read_birth_ns(path)
        return self.births.setdefault(identity, self.world.now)

    def go_to(self, moment):
        """Let time pass in one step, so that each timer of the engine fires once."""
        self.store.after(SECOND)  # for the checkpoints
        for path in self.log_dir.glob("*/*.log"):
            if path.stat().st_mtime_ns % SECOND:  # written since the last step
                os.utime(path, (self.world.now // SECOND,) * 2)
        self.world.now = max(self.world.now, moment)
        self.store.after(SECOND)
        assert not self.store.upkeep.failures

    def tick(self):
        self.world.now = (self.world.now // SECOND + 1) * SECOND
        return format_second(self.world.now)

    def live_until(self, last_day, missed=(), *, at_night=False):
        """Go through days, each of which begins with the nightly run. ``at_night`` ends there."""
        while self.day < last_day:
            self.day += 1
            midnight = self.day_zero + self.day * DAY
            self.go_to(midnight)
            if self.day not in missed:
                assert self.back_up() == "good", self.printed
            if self.day < last_day or not at_night:
                self.work_all_day()

    def work_all_day(self):
        for hour in WORKING_HOURS:
            self.go_to(self.day_zero + self.day * DAY + hour * HOUR)
            self.work()

    # -- the application ---------------------------------------------------------------------

    def work(self):
        for _ in range(2):
            record = Record(payload=self.tick().encode())
            ends = {
                topic: tuple(
                    self.storage.publish(topic, it, [record] * (2 + it)).stop
                    for it in range(PARTITIONS[topic])
                )
                for topic in ("rides", "clicks")
            }
            for group, topic in TOPIC_OF.items():
                last = self.ledger.find_last(group)
                if last is None or last.kind == TOMBSTONE:
                    continue
                at, offsets = self.tick(), ends[topic]
                if group == "billing":
                    self.bill(last.epoch, offsets)
                else:
                    self.storage.commit_offsets(group, topic, dict(enumerate(offsets)))
                revision = (last.revision or 0) + 1
                self.ledger.entries.append(Entry(at, COMMIT, group, last.epoch, revision, offsets))

    def bill(self, group_epoch, offsets):
        epoch, now = self.storage.next_transaction_epoch("bill"), self.world.machine.moment()
        message = Message(producer_id="txn-bill", epoch=epoch, sequence=1, payload="paid")
        state = {"id": "bill", "producer": "txn-bill", "epoch": epoch}
        state |= {"created_at": now, "updated_at": now}
        state["messages"] = [StagedRecord("payments", 0, message)]
        state["offsets"] = [
            StagedOffset("rides", "billing", "m", 1, partition, offset, group_epoch)
            for partition, offset in enumerate(offsets)
        ]
        for number, name in enumerate(("open", "committing"), 1):
            self.storage.journal_append(state | {"state": name, "revision": 3 * epoch + number})
        self.storage.finish_transaction("bill")

    def register(self, group):
        last, topic = self.ledger.find_last(group), TOPIC_OF[group]
        entry = Entry(self.tick(), REGISTRATION, group, last.epoch + 1 if last else 1)
        self.storage.register_group(group, topic, PARTITIONS[topic])
        self.ledger.entries.append(entry)

    def delete(self, group, *, with_topic=False):
        last, topic, at = self.ledger.find_last(group), TOPIC_OF[group], self.tick()
        if with_topic:
            self.storage.delete_topic(topic)
            self.note(at, "topic_deleted", topic, old={"partitions": PARTITIONS[topic]})
            self.create(at, topic, partitions=PARTITIONS[topic])
        else:
            self.storage.delete_group(group)
            self.note(at, "group_deleted", topic, group, old=by_partition(last.offsets))
        self.ledger.entries.append(Entry(at, TOMBSTONE, group, last.epoch + 1))

    def reset(self, group, *, with_topic=False):
        """Delete a group or its topic, and begin again. The group loses its offsets."""
        last = self.ledger.find_last(group)
        self.delete(group, with_topic=with_topic)
        self.register(group)
        cause = "topic_recreated" if with_topic else "group_deleted"
        self.ledger.losses.append(Loss(last, *self.ledger.entries[-2:], cause))

    # -- the operator ------------------------------------------------------------------------

    def note(self, *action, **values):
        self.ledger.actions.append(Action(*action, **values))

    def create(self, at, topic, **settings):
        self.storage.create_topic(topic, settings)
        self.note(at, "topic_created", topic, new=settings)

    def alter(self, topic, setting, old, new):
        self.note(self.tick(), "topic_changed", topic, old={setting: old}, new={setting: new})
        self.storage.alter_topic(topic, {setting: new})

    def skip_rides(self, group):
        """Reset a group past five rides that it has not read."""
        last, at = self.ledger.find_last(group), self.tick()
        end = self.storage.publish("rides", 0, [Record(payload=b"skipped")] * 5).stop
        self.storage.reset_offsets(group, "rides", {0: end})
        offsets = (end, *last.offsets[1:])
        self.ledger.entries.append(Entry(at, COMMIT, group, last.epoch, last.revision + 1, offsets))
        self.note(at, "offsets_reset", "rides", group, old={"0": end - 5}, new={"0": end})

    def start(self):
        self.store = self.broker.enter_context(store(self.log_dir, self.world, self.settings))
        self.storage = self.store.storage

    def stop(self):
        self.go_to(0)
        self.upkeep += self.store.upkeep.counts
        self.broker.close()

    def back_up(self, *, new_series=False):
        self.stop()  # only a server accepts requests for a backup
        name, lines = self.tick().replace(":", "") + "Z", []
        self.ledgers[name] = copying.deepcopy(self.ledger)
        request = Request(str(self.log_dir), str(self.series), 14, new_series=new_series)
        result = run_series(request, lines.append, now=self.world.now // SECOND)
        self.printed = "\n".join(lines)
        self.start()
        return result

    def begin_new_series(self):
        """Let the next run fail, and do what it says."""
        assert self.back_up() == "suspect", self.printed
        assert f"--series {self.series} --new-series" in self.printed
        assert self.back_up(new_series=True) == "good", self.printed

    def run(self, command):
        variables = {"PATH": f"{warm_commands()}:{os.environ['PATH']}", "WARM_BROKERS": "1"}
        where = {"cwd": self.root, "env": os.environ | variables, "stdin": subprocess.DEVNULL}
        done = subprocess.run(
            ["sh", "-c", command], capture_output=True, text=True, check=False, **where
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def copy_volume(self):
        self.stop()
        snapshot = copy(self.log_dir, self.root / "snapshot"), copying.deepcopy(self.ledger)
        self.start()
        return snapshot

    def roll_back(self, snapshot):
        self.stop()
        shutil.rmtree(self.log_dir)
        folder, self.ledger = snapshot
        copy(folder, self.log_dir)
        self.start()

    def restore(self, day):
        self.stop()
        backup = self.list_backups(day)[-1]
        at, archive, entries = self.tick(), f"{self.root}/archive-{self.day}", self.ledger.entries
        with replacement(str(self.log_dir), str(backup), archive) as it:
            it.execute()
        self.tick()
        before = self.ledger.find_offsets()
        self.ledger = copying.deepcopy(self.ledgers[name_of(backup)])
        self.note(at, "restore")
        self.ledger.actions += list_moves(at, TOPIC_OF, before, self.ledger.find_offsets())
        kept = self.ledger.entries
        self.ledger.restores.append(
            Restore(at, str(backup), archive, kept[-1], entries[len(kept) :])
        )
        self.start()
        return Path(archive)

    def repair(self):
        """Damage a ride and a commit that the last backup has, and put both back in place."""
        self.stop()
        for pattern in ("rides/partition_0_*.log", "__consumer_offsets/*.log"):
            zero(max(self.log_dir.glob(pattern), key=os.path.getsize), 1, 1)
        began = format_second(time.time_ns())
        self.run("cursus repair --log-dir data --from backups --archive damaged --execute")
        self.repaired = began, format_second(time.time_ns())
        for topic in ("rides", "__consumer_offsets"):
            self.note(began, "repair", topic)
        self.start()

    def set_segment_size(self, size):
        self.stop()
        self.settings = replace(
            self.settings, log=replace(self.settings.log, log_segment_bytes=size)
        )
        self.start()

    def recover(self):
        """Damage a ride that the last backup has, recover it, and follow the printed steps."""
        self.stop()
        self.before_recovery, began = set(self.ledgers), format_second(time.time_ns())
        zero(max(self.log_dir.glob("rides/partition_0_*.log")), 1, 1)
        words = ["recover", str(self.log_dir), "-o", str(self.root / "new"), "--no-commit-offsets"]
        with translating():  # only new offsets begin a new history
            assert not run([*words, "--fill-from", str(self.list_backups()[-1])])
        printed = (self.root / "new-report.txt").read_text()
        self.run(re.search("cursus replace .*", printed)[0])
        with BrokerProcess(self.log_dir) as broker:
            reset = re.search("cursus offset reset --from (.*) --execute", printed)
            self.run(f"{reset[0]} --broker {broker.address}")
            broker.kill(signal.SIGTERM)
        self.world.now = time.time_ns()
        self.recovery = began, format_second(self.world.now)
        offsets = defaultdict(tuple)
        for position in json.loads(Path(reset[1]).read_text())["positions"]:
            offsets[position["group"]] += (position["offset"],)
        self.note(began, "recovery")
        self.ledger.actions += list_moves(began, TOPIC_OF, self.ledger.find_offsets(), {})
        # The records still lack the spans of the restores.
        self.ledger = Ledger(restores=self.ledger.restores, actions=self.ledger.actions)
        for group in (it for it in TOPIC_OF if it in offsets):
            self.ledger.entries.append(Entry(began, REGISTRATION, group, 1))
            self.ledger.entries.append(Entry(began, COMMIT, group, 1, 1, offsets[group]))
            new = by_partition(offsets[group])
            values = {"old": dict.fromkeys(new), "new": new, "who": "127.0.0.1"}
            self.note(began, "offsets_reset", TOPIC_OF[group], group, **values)
        self.tick()
        self.start()
        assert "`--new-series` if you use `--series`" in printed

    def list_backups(self, day=None):
        """List the backups of all series from the oldest, or those of one day."""
        found = [*self.series.glob("[0-9]*"), *self.series.glob("series-*/[0-9]*")]
        return sorted((it for it in found if day in {None, self.day_of(it)}), key=name_of)

    def day_of(self, backup):
        made = int(datetime.fromisoformat(name_of(backup)).timestamp()) * SECOND
        return (made - self.day_zero) // DAY

    def identify(self, at, kind, group, epoch, revision=None, offsets=()):
        """Return the entry that a row stands for, or ``None`` for a recovery's own groups."""
        began, ended = self.recovery
        if began <= at[:19] <= ended:
            if group == "default-group" or group.startswith("bootstrap-check-"):
                return None
            at = began
        return Entry(at[:19], kind, group, epoch, revision, offsets)


def name_of(backup):
    return Path(backup).name.partition(".")[0]


def read_backup(month, backup):
    """Yield the entries in the segments of a backup, without any decoder of the product."""
    for path in Path(backup).glob("__consumer_offsets/*.log"):
        for payload in re.findall(rb'\{"version":1,.*?"timestamp":"[^"]*"\}', path.read_bytes()):
            it = json.loads(payload)
            offsets = tuple(item["offset"] for item in it.get("offsets", ()))
            fields = it["timestamp"], it["type"], it["group"], it["epoch"], it.get("revision")
            yield month.identify(*fields, offsets)


def stamp_files(*folders):
    """Any write changes the ctime of a file, and a new or removed file that of its directory."""
    found = {path: path.lstat() for it in folders for path in (it, *it.rglob("*"))}
    return {path: (it.st_size, it.st_mtime_ns, it.st_ctime_ns) for path, it in found.items()}


# -- the checks of each database ---------------------------------------------------------------

#: The records that each view shows: time, kind, group, epoch, and revision.
WITHOUT_OFFSETS = {
    "events": "select at, event, who, epoch, revision from events "
    "where part like '__consumer_offsets/%'",
    "lifecycle_epochs": "select written_at, type, group_name, epoch, null "
    f"from lifecycle_epochs union all select committed_at, '{COMMIT}', group_name, epoch, "
    "revision from snapshots",
}
#: An update and a full build have the same rows here, apart from the IDs of files.
COMPARED = (
    *("offset_history", "offset_revisions", "lifecycle_epochs", "events", "group_lives"),
    *("offset_losses", "committed_offsets", "consumer_records", "history_backups", "history_gaps"),
    *("restores", "operations"),
)


class Report:
    """A database, with the entries that it has ``shown``, and those that are ``missing``."""

    def __init__(self, month, database, printed):
        self.month, self.database, self.printed = month, database, printed
        self.entries = set(month.ledger.entries)
        self.outcomes = dict(self.select("select backup, outcome from history_backups"))
        self.counts = Counter(
            filter(None, self.list_commits("offset_history") + self.list_lifecycle())
        )
        self.shown = set(self.counts)
        self.missing = self.entries - self.shown
        self.gaps = self.select(
            "select coalesce(substr(not_before, 1, 19), ''), substr(not_after, 1, 19), "
            "records from history_gaps"
        )

    def select(self, sql):
        return rows(self.database, sql)

    def list_commits(self, view):
        offsets = defaultdict(tuple)
        for *record, offset in self.select(
            "select committed_at, group_name, epoch, revision, committed_offset "
            f"from {view} order by partition"
        ):
            offsets[tuple(record)] += (offset,)  # a second row would make it too long
        return [
            self.month.identify(at, COMMIT, group, epoch, revision, each)
            for (at, group, epoch, revision), each in offsets.items()
        ]

    def list_lifecycle(self):
        sql = "select written_at, type, group_name, epoch from lifecycle_epochs"
        return [self.month.identify(*row) for row in self.select(sql)]

    def find_days(self, outcome):
        return sorted(self.month.day_of(it) for it, its in self.outcomes.items() if its == outcome)

    def check(self):
        assert self.shown - self.entries == set(), "invented or undone"
        self.check_other_views()
        self.check_backups()
        self.check_gaps()
        self.check_losses()

    def check_restores(self):
        """Each restore has its row, and its span has a note instead of the undone entries."""
        restores = self.month.ledger.restores
        found = self.select(
            "select substr(restored_at, 1, 19), source, archive, substr(went_back_to, 1, 19) "
            "from restores where went_back_to is not null order by position"
        )
        assert [row[:3] for row in found] == [it[:3] for it in restores]
        recoveries = self.select("select count(*) from restores where went_back_to is null")
        assert recoveries == [(bool(self.month.before_recovery),)]
        with inspect_db.open(self.database) as database:
            for restore, (*_, went_back_to) in zip(restores, found, strict=True):
                assert restore.kept.at <= went_back_to < restore.undone[0].at
                assert self.shown.isdisjoint(restore.undone)
                inside = [restore.undone[0], restore.undone[-1]]
                later = [it for it in self.month.ledger.entries if it.at > restore.at]
                for entry in (restore.kept, *inside, *later[:1]):
                    notes = database.query("offsets_at", moment=f"{entry.at}Z").notes
                    assert (restore.archive in str(notes)) == (entry in inside), (entry, notes)

    def check_operations(self):
        """The history equals the ledger, and the history of a topic adds no guess to it."""
        month = self.month
        found = read_actions(self.database, (month.recovery, month.repaired))
        assert in_order(found) == in_order(month.ledger.actions)
        with inspect_db.open(self.database) as database:
            for topic in PARTITIONS:
                answer = database.query("topic_history", topic=topic)
                events = [dict(zip(answer.columns, it, strict=True)) for it in answer.rows]
                assert {it["certainty"] for it in events} == {"certain"}, events
                dated = {it["at"][:19] for it in events if it["event"] != "group_ended"}
                own = (it for it in found if it.topic == topic and it.kind.startswith("topic_"))
                assert dated >= {it.at for it in own}

    def check_other_views(self):
        identify = self.month.identify
        commits = Counter(filter(None, self.list_commits("offset_revisions")))
        assert commits == Counter(it for it in self.shown if it.kind == COMMIT)
        expected = Counter(it._replace(offsets=()) for it in self.shown)
        for view, sql in WITHOUT_OFFSETS.items():
            assert (
                Counter(filter(None, (identify(*row) for row in self.select(sql)))) == expected
            ), view

        offsets = {(it.group, it.epoch, it.revision): it.offsets for it in self.shown}
        for group, epoch, revision, partition, offset in self.select(
            "select group_name, epoch, previous_revision, partition, previous_offset "
            "from offset_revisions where previous_revision is not null"
        ):
            assert offset == offsets[group, epoch, revision][partition]

        counts = Counter((it.group, it.epoch) for it in self.shown if it.kind == COMMIT)
        registered = {(it.group, it.epoch) for it in self.shown if it.kind == REGISTRATION}
        lives = self.select("select group_name, epoch, commits, began is not null from group_lives")
        lives = [it for it in lives if it[0] in TOPIC_OF]
        assert {(group, epoch): count for group, epoch, count, _ in lives if count} == counts
        assert {(group, epoch) for group, epoch, _, has_begun in lives if has_begun} == registered

    def check_backups(self):
        """Each backup of this history is used, and all its records are there."""
        for backup, outcome in self.outcomes.items():
            if name_of(backup) not in self.month.ledgers:  # the archive of a restore
                assert outcome == "diverged", backup
            elif name_of(backup) in self.month.before_recovery:
                assert outcome == "unrelated", backup
            elif self.entries.issuperset(self.month.ledgers[name_of(backup)].entries):
                assert outcome == "used", backup
            else:
                assert outcome == "diverged", backup
            if outcome == "used":
                records = set(filter(None, read_backup(self.month, backup)))
                assert records
                assert records - self.shown == set(), backup
        reasons = self.select("select reason, backup from history_backups where reason is not null")
        for reason in dict(reasons):
            names = [it for its, it in reasons if its == reason]
            names.sort(key=lambda path: path.rpartition("/")[2])
            warnings = re.findall("has left out (.*?) The reason", self.printed)
            assert any(names[0] in it and names[-1] in it for it in warnings), self.printed

    def check_gaps(self):
        (since,) = re.findall(r"The history is complete since (\S+)Z", self.printed)
        missing = self.missing
        is_in_span = any(it.at >= since for it in self.month.ledger.restores)
        assert ("However, a restore has undone" in self.printed) == is_in_span
        assert {it for it in missing if it.at >= since} == set()
        assert {it for it in missing if not any(a <= it.at < b for a, b, _ in self.gaps)} == set()
        assert sum(count for _, _, count in self.gaps) == len(missing)

    def check_losses(self):
        """Each row is about commits of the ledger, and each loss that they prove has its rows."""
        losses = self.select(
            "select group_name, partition, epoch_before, offset_before, "
            "substr(committed_before, 1, 19), epoch_after, offset_after, "
            "substr(committed_after, 1, 19), cause from offset_losses"
        )
        commits = {
            (it.group, partition, it.epoch, offset, it.at)
            for it in self.entries
            for partition, offset in enumerate(it.offsets)
        }
        new_epochs = {it.registration[2:4] for it in self.month.ledger.losses}
        for group, partition, *before, epoch, offset, at, _ in losses:
            assert (group, partition, *before) in commits
            assert (group, epoch) in new_epochs
            assert offset is None or (group, partition, epoch, offset, at) in commits
        found = {(*row[:6], row[-1]) for row in losses}
        for last, deletion, registration, cause in self.month.ledger.losses:
            if self.shown.issuperset((last, deletion, registration)):
                for partition, offset in enumerate(last.offsets):
                    before = last.group, partition, last.epoch, offset, last.at
                    assert (*before, registration.epoch, cause) in found

    def list_losses(self):
        sql = "select distinct group_name, epoch_after, cause from offset_losses order by 1, 2"
        return self.select(sql)

    def read_rows(self, view):
        names = self.select(f"select name from pragma_table_info('{view}') where name <> 'file_id'")
        columns = ", ".join(f'"{name}"' for (name,) in names)
        return Counter(self.select(f"select {columns} from {view}"))


class Inspector:
    """Builds a new database, updates the running one, and checks both."""

    def __init__(self, month, capsys):
        self.month, self.capsys, self.updates = month, capsys, 0

    def build(self, *history, hides_rollback=False):
        month, history = self.month, history or (self.month.series,)
        month.stop()
        before, as_of = stamp_files(month.log_dir, month.series), month.tick() + "Z"
        full, running = month.root / "full.db", month.root / "running.db"
        full.unlink(missing_ok=True)
        options = [f"--history={it}" for it in history]
        self.capsys.readouterr()
        assert not run(["build", str(month.log_dir), "-o", str(full), "--as-of", as_of, *options])
        report = Report(month, full, " ".join("".join(self.capsys.readouterr()).split()))
        moment = datetime.fromisoformat(as_of)
        result = inspect_db.build(
            month.log_dir, running, history=history, update=True, as_of=moment
        )
        self.updates += not result.full
        assert stamp_files(month.log_dir, month.series) == before
        month.start()

        backups = [it for it in month.list_backups() if any(map(it.is_relative_to, history))]
        archives = [it for it in history if not it.is_relative_to(month.series)]
        assert set(report.outcomes) == set(map(str, backups + archives))
        assert set(report.counts.values()) == {1}
        report.check_restores()
        report.check_operations()
        if not hides_rollback:
            report.check()
        updated = Report(month, running, "")
        for view in COMPARED:
            assert updated.read_rows(view) == report.read_rows(view), view
        return report


@pytest.fixture
def month(tmp_path, monkeypatch, size):
    monkeypatch.setattr(checks, "request_verdict", compute_verdict)  # spares a process
    # Each run hashes the empty 10 MiB of every active index, which would take most of the time.
    index_bytes = size(1 << 16, LogSettings().log_index_size_bytes)
    settings = Settings(LogSettings(log_index_size_bytes=index_bytes, log_retention_hours=168))
    with ExitStack() as stack:
        yield Month(tmp_path, settings, stack, monkeypatch)


@pytest.mark.slow
def test_the_history_of_thirty_days_agrees_with_the_ledger(month, capsys):
    inspector = Inspector(month, capsys)
    early_losses = {("audit", 3, "group_deleted"), ("search", 3, "topic_recreated")}

    # The first segments roll on day 7, and are compacted on day 9. One missed run loses nothing.
    month.work_all_day()
    month.live_until(2)
    month.reset("audit")
    month.live_until(3)
    month.reset("search", with_topic=True)
    month.live_until(5, missed={4})
    month.delete("mail")
    month.skip_rides("notify")
    month.alter("payments", "partitions", 1, 3)
    month.live_until(8)
    assert inspector.build().select("select sum(records) from history_backups") == [(0,)]
    month.live_until(9, at_night=True)

    # A retention that is lowered for one day destroys a segment, and the manifest forgets it.
    month.alter("payments", "retention_hours", 0, 1)
    month.work_all_day()
    month.alter("payments", "retention_hours", 1, 0)
    month.live_until(10)
    report = inspector.build()
    limits = report.select("select exceeded_limit from removals where topic = 'payments'")
    assert limits == [("retention_hours=1",)]
    assert (report.missing, report.gaps) == (set(), [])
    assert set(report.list_losses()) == early_losses
    assert report.select("select count(*) from lifecycle_epochs where backup is not null") == [(5,)]

    # No run comes between the second roll and its compaction.
    month.live_until(12)
    month.reset("notify")
    month.live_until(16, missed={15, 16})
    snapshot = month.copy_volume()
    month.live_until(17)
    report = inspector.build()
    assert report.missing

    # A rollback of the volume abandons day 17, which the backup of the next night has.
    month.reset("audit")
    month.work()
    month.live_until(18, at_night=True)
    month.roll_back(snapshot)
    assert inspector.build().find_days("diverged") == [18]
    month.work()
    month.begin_new_series()

    # A restore abandons day 18.
    month.work_all_day()
    month.reset("audit")
    month.work()
    month.live_until(19, at_night=True)
    month.restore(18)
    assert inspector.build().find_days("diverged") == [18, 19]
    month.begin_new_series()
    month.work_all_day()

    # From now on, commits fill a segment in three days, so compaction can come before a backup.
    # The group gets the abandoned epochs again, and compaction removes what contradicts them.
    month.set_segment_size(BUSY_SEGMENT_BYTES)
    for day in (22, 23):
        month.live_until(day)
        month.reset("audit")

    # A repair undoes nothing. A restore of the newest backup leaves no backup that has diverged.
    month.live_until(24, at_night=True)
    month.repair()
    month.work_all_day()
    month.live_until(25)
    archive = month.restore(25)
    month.work()
    month.live_until(28)
    report = inspector.build(month.series, archive)
    shown_before_recovery = report.shown
    assert report.outcomes.pop(str(archive)) == "diverged"
    assert report.find_days("diverged") == [18, 19]
    assert set(report.list_losses()) >= early_losses | {
        ("audit", it, "group_deleted") for it in (5, 7)
    }
    busy_since = format_second(month.day_zero + 20 * DAY)
    assert sum(began > busy_since for began, _, _ in report.gaps) >= 2

    # Without the later backups, nothing disproves those records. Only the restore is on record.
    backups = month.list_backups()
    report = inspector.build(*backups[: backups.index(month.list_backups(19)[0]) + 1])
    assert report.find_days("diverged") == [18, 19]
    before_rollback = backups[: backups.index(month.list_backups(18)[0]) + 1]
    report = inspector.build(*before_rollback, hides_rollback=True)
    assert report.find_days("diverged") == []
    abandoned = set(month.ledgers[name_of(before_rollback[-1])].entries) - report.entries
    assert report.shown - report.entries == abandoned

    month.set_segment_size(LogSettings().log_segment_bytes)
    month.recover()
    report = inspector.build()
    assert report.find_days("used") == []
    assert "another directory" not in report.printed
    month.run(re.search("earlier history, run `(.*?)`", report.printed)[1])
    earlier = Report(month, next(month.root.glob("before-*.db")), "")
    assert earlier.shown == shown_before_recovery
    month.begin_new_series()
    month.live_until(30)
    report = inspector.build()
    assert report.find_days("used") == [28, 28, 29, 30]
    assert (report.missing, report.gaps) == (set(), [])

    assert month.upkeep["retention", "removed"]
    assert inspector.updates == 8, "only the first build and that of a recovery read everything"
