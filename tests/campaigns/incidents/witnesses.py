"""Inject faults that only a comparison with a backup reveals, for ``advice.py``.

These are changed bytes and silent losses. Each scenario has two backups with checksums, which are
called *witnesses*.

The seeds from ``days.WITNESSED_FROM`` on have these incidents.
"""

import hashlib
import random
from typing import NamedTuple

from campaigns.incidents import traces
from campaigns.incidents.application import Entry
from campaigns.incidents.days import JOURNAL, OFFSETS, PER_HISTORY, CrashImage
from campaigns.incidents.invariants import MANIFEST
from campaigns.incidents.scenarios import (
    ENDINGS,
    LATER_WEIGHTS,
    NEWEST_WEIGHTS,
    FaultScenario,
    InjectedFault,
    NoFileError,
    harmless_fault,
)
from campaigns.incidents.stores import is_checked
from cursus import layout
from cursus.formats.record import Record, decode

#: The incidents of each history of 25 seeds. Those of an empty list are drawn as for other seeds.
PLAN = [
    ["change_directory"],
    ["change_before_backup"],
    ["change_directory"],
    ["leave_alone"],
    ["change_backup"],
    ["change_directory"],
    ["lose_compacted_segment"],
    ["write_to_old_topic"],
    ["revive_truncated_topic"],
    ["leave_orphan_with_group"],
    ["old_metadata"],
    ["change_before_backup"],
    ["lose_partition"],
    ["change_directory", "lose_offsets"],
    ["change_backup"],
    ["live_on"],
    ["lose_partition"],
    ["change_while_copying"],
    ["lose_early_manifest"],
    ["change_directory", "change_backup"],
    ["kill", "change_directory"],
    ["lose_first_segment"],
    [],
    [],
    [],
]
#: Only checksums show these incidents. In a store with them, they take these places of the plan.
PLAN_WITH_CHECKSUMS = {5: ["change_everywhere"], 24: ["change_everywhere"]}


class Change(NamedTuple):
    """The bytes from ``position`` on have changed in the log ``path``, which had ``good``."""

    entry: Entry
    path: str
    position: int
    good: Record
    bad: Record
    zeroed: bool
    #: Has the directory a checksum for this record?
    is_checked: bool

    @property
    def changed_entry(self) -> Entry:
        return self.entry._replace(key=self.bad.key.decode(), value=self.bad.payload.decode())


def records_in(files):
    """Each record of the intact logs, by its topic, partition and offset."""
    found = {}
    for name, (data, _) in files.items():
        for start, end in traces.frames(data) if name.endswith(".log") else ():
            if end <= len(data):
                record = decode(data, start + 4, end)
                found[record.topic.decode(), record.partition, record.offset] = record
    return found


def seal(files):
    """The files as ``cursus backup`` leaves them: with a checksum list, and without locks."""
    kept = {name: file for name, file in files.items() if not name.endswith(".lock")}
    lines = "".join(
        f"{hashlib.sha256(data.ljust(size, bytes(1))).hexdigest()}  {name}\n"
        for name, (data, size) in kept.items()
    )
    return kept | {layout.CHECKSUM_LIST: (lines.encode(), len(lines))}


class BackupFaultScenario(FaultScenario):
    """``changes`` has the changed records of the directory and of the backups.

    No command is killed and no expectations are tried, because the other seeds do that.
    """

    def __init__(self, seed, days, chosen=None):
        plan = dict(enumerate(PLAN)) | (PLAN_WITH_CHECKSUMS if days.checksums else {})
        self.planned = chosen or plan[seed % PER_HISTORY]
        super().__init__(seed, days)
        self.interruption, self.expects = (None, False, 0), None
        self.has_rotten_backup = any(after for _, after in self.in_backups.values())
        other = random.Random(f"backups {seed}")
        stops = days.stops
        if len(self.copies) == 1 and self.wants_two and self.copies[0] in stops[1:]:
            self.copies = [*self.copies, stops[stops.index(self.copies[0]) - 1]]
        # Beside an older directory, the copy is the other disk, and not a backup.
        self.copies = [self._back_up(it, not self.older.records, other) for it in self.copies]
        self.named = self.copies + [it._replace(files=seal(it.files)) for it in self.earlier[:1]]
        other.shuffle(self.named)
        self.uncopied = [it for it in self.changes if it.is_checked and not self._has_good(it)]
        for change in self.uncopied:  # the steps leave it out, so it counts as damage
            self.accidents = [it._replace(harmless=False) for it in self.accidents]
            self.unmoved[change.path] = self.files[change.path]

    def _has_good(self, change):
        frame, everywhere = self.frames[change.entry.value], [self.files, *self.backups]
        return any(frame in data for files in everywhere for data, _ in files.values())

    def _back_up(self, stop, is_backup, rng):
        """One backup in eight is a plain copy, without checksums."""
        before, after = self.in_backups.get(id(stop), ((), ()))
        files = dict(stop.files)
        for edit in before:
            edit(files)
        if is_backup and rng.random() < 7 / 8:
            files = seal(files)
        for edit in after:
            edit(files)
        return CrashImage(files, stop.ledger)

    def choose(self, _):
        names = self.planned or super().choose(LATER_WEIGHTS | NEWEST_WEIGHTS)
        pairs = [[1, 0]] if ENDINGS & {*names} else [[1, 0], [2, 0], [2, 1], [2, 1]]
        self.copies = [self.days.stops[day] for day in self.rng.choice(pairs)]
        self.changes, self.edits, self.wants_two = [], [], True
        #: For each stop, what happens to its backup before and after its checksums are written.
        self.in_backups = {}
        return names

    # -- changed bytes ---------------------------------------------------------------------

    def _change(self, stop, *, subtle=False):
        """Draw a change of a record that ``stop`` and the directory have. Return what applies it.

        A ``subtle`` change leaves an event with its aggregate.
        """
        rng = self.rng
        kind = rng.choice(["payload", "payload", "key", "event", "zeros", "sector"])
        topics = {"event": ["trips"], "sector": ["drivers"], "key": ["rides", "offers", "payments"]}
        wanted = topics.get(kind, ["rides", "payments", "trips", "offers", "wages", "tariffs"])
        shared = [it for it in stop.ledger.records if it in self.ledger.records]
        shared = [it for it in shared if it.topic in wanted and it.value in self.frames]
        shared = [it for it in shared if kind != "sector" or len(it.value) > 1024]
        shared = [it for it in shared if all(it != other.entry for other in self.changes)]
        if not shared:
            raise NoFileError
        # Damage at the end of what both have looks most like another history.
        entry = rng.choice(shared)
        if rng.random() < 0.3:
            entry = [it for it in shared if it[:2] == entry[:2]][-rng.randint(1, 2) :][0]
        frame = self.frames[entry.value]
        paths = [it for it in self.logs(f"{entry.topic}/") if frame in self.files[it][0]]
        if not paths:
            raise NoFileError
        start, value = self.files[paths[0]][0].index(frame), entry.value.encode()
        tail = frame.index(value) + value.index(b"/") + 1
        stop_of_value = frame.index(value) + len(value)
        at, length = rng.randrange(tail, stop_of_value - 3), 1
        if kind == "sector":
            at, length = tail + -(start + tail) % 512, 512
        elif kind == "zeros":
            length = rng.randint(2, stop_of_value - at - 1)
        elif kind == "key":
            at = frame.index(entry.key.encode(), stop_of_value) + rng.randrange(len(entry.key))
        elif kind == "event" and not subtle and rng.random() < 0.5:
            kind, at = "key of the event", frame.index(entry.key.encode(), stop_of_value)
        elif kind == "event":
            at = frame.index(b"Moved", stop_of_value) + rng.randrange(5)
        new = bytes(length) if length > 1 else bytes([frame[at] ^ 1 << rng.randrange(5)])
        bad = frame[:at] + new + frame[at + length :]
        records = [decode(it, 4) for it in (frame, bad)]
        checked = is_checked(self.files, paths[0], records[0].offset)
        self.changes.append(Change(entry, paths[0], start + at, *records, length > 1, checked))

        def edit(files):
            for name, (data, size) in files.items():
                if name.endswith(".log"):
                    files[name] = (data.replace(frame, bad), size)

        where = f"{entry.topic}/{entry.partition} at offset {self.changes[-1].good.offset}"
        return edit, f"{'zeroed' if length > 1 else 'flipped'} the {kind} of {where}"

    def _changed(self, story):
        """``witness_invariants`` checks the changed record, and the other modules the rest."""
        return InjectedFault(story, ("damaged_bytes",), lambda _: False, harmless=True)

    def _edit_backup(self, stop, edit, *, after):
        self.in_backups.setdefault(id(stop), ([], []))[after].append(edit)

    def change_directory(self):
        """One to three records change after the last backup."""
        stories = []
        for _ in range(self.rng.choice([1, 1, 2, 3])):
            edit, story = self._change(self.rng.choice(self.copies), subtle=True)
            self.edits.append(edit)
            stories.append(story)
        return self._changed(", ".join(stories))

    def change_before_backup(self):
        """The newer backup has copied the damage, and its checksums are right."""
        edit, story = self._change(self.rng.choice(self.copies), subtle=True)
        self.edits.append(edit)
        self._edit_backup(self.copies[0], edit, after=False)
        return self._changed(f"{story} before the newer backup")

    def change_everywhere(self):
        """A record changes before its first backup, so the steps leave it out or keep it."""
        edit, story = self._change(self.days.stops[2], subtle=True)
        self.edits.append(edit)
        for stop in self.copies:
            self._edit_backup(stop, edit, after=False)
        return self._changed(f"{story} before any backup")

    def change_backup(self):
        """The directory is right, and a backup no longer matches its checksums."""
        stop = self.rng.choice(self.copies)
        edit, story = self._change(stop)
        self._edit_backup(stop, edit, after=True)
        return self._changed(f"{story} in backup {self.days.stops.index(stop)}")

    def change_while_copying(self):
        """The directory is right, and a backup has checksums of wrong bytes, as after bad RAM."""
        stop = self.rng.choice(self.copies)
        edit, story = self._change(stop, subtle=True)
        self._edit_backup(stop, edit, after=False)
        return self._changed(f"{story} while backup {self.days.stops.index(stop)} was made")

    def _finish(self):
        """The other invariants see the records as they were written, so the changes come last."""
        super()._finish()
        for edit in self.edits:
            edit(self.files)

    # -- no damage -------------------------------------------------------------------------

    def leave_alone(self):
        return harmless_fault("nothing happened", "healthy", harmless=True)

    def live_on(self):
        """A backup goes into service, and the broker works, compacts and expires for a day."""

        def work(app):
            app.set_up()
            for key in ("night", "zone-1"):
                app.publish("tariffs", count=4, key=key, padding=400)
            app.publish("clicks", count=12)
            for topic in ("tariffs", "clicks"):
                app.storage.partition(topic, 0).roll()
            app.compact("tariffs")
            app.expire("clicks", 0)

        stop = self.days.stops[2]
        self.go_on(stop._replace(files=seal(stop.files)), work)
        return harmless_fault("restored backup 2 and lived on", "healthy", harmless=True)

    # -- losses ----------------------------------------------------------------------------

    def lose_compacted_segment(self):
        """The neighbour is compacted, so it explains the gap."""
        log = self.rng.choice(sorted(self.logs("tariffs"))[1:-2])
        self.drop(log.removesuffix("log"))
        lost = set(traces.Traces(self.files, self.ledger).absent())
        self.lost_keys = {it for it in lost if any(it in cp.ledger.records for cp in self.copies)}
        story = f"lost all files of {log}"
        return InjectedFault(story, ("missing",), lambda _: False, restores=("tariffs",))

    def lose_partition(self):
        """In an aged directory, retention has removed the start of each of these logs."""
        topic = self.rng.choice(["rides", "payments", "clicks"])
        part = self.drop(f"{topic}/partition_0" + self.rng.choice(["", "", "_segment"]))
        if not part.endswith("_segment"):
            newest = (it for it in self.copies[-1].ledger.records if it[:2] == (topic, 0))
            self.expired_unseen = {it for it in newest if it in self.ledger.removed}
        return InjectedFault(f"lost {part}*", ("missing",))

    def lose_first_segment(self):
        """Both backups have some of its records, so the steps make an offer needless."""
        topic = self.rng.choice(["trips", "offers"])
        log = min(self.logs(f"{topic}/partition_0"))
        self.drop(log.removesuffix("log"))
        return InjectedFault(
            f"lost all files of {log}", ("missing",), lambda it: it.misses_segment(log)
        )

    def lose_early_manifest(self):
        """The only backup is from before the topic tariffs was compacted."""
        self.copies, self.wants_two = [self.days.stops[0]], False
        return self.lose_manifest()

    # -- parts from a backup ---------------------------------------------------------------

    def write_to_old_topic(self):
        """The new records have the offsets of lost ones, which the newer backup proves."""
        topic, day = self.rng.choice([("rides", 0), ("rides", 1), ("offers", 1)])
        story, count = self.replace(f"{topic}/", day), self.rng.choice([3, 8, 40])
        self.copies = [self.days.stops[2], self.days.stops[day]]
        self.go_on(CrashImage(self.files, self.ledger), lambda app: app.publish(topic, 0, count))
        story += f", and published {count} records"
        return InjectedFault(story, ("different_times", "missing"), lambda _: False)

    def revive_truncated_topic(self):
        """The offsets of the group are about the records after the truncation."""
        story = self.replace("offers/", 0)
        records = self.days.stops[0].ledger.records
        self.revived = {entry for entry in records if entry.topic == "offers"}
        return InjectedFault(story, ("different_times", "missing", "crash"), lambda _: False)

    def leave_orphan_with_group(self):
        """The manifest is from before the topic was created, and nobody has deleted the topic."""
        self.go_on(self.days.stops[2], lambda app: app.delete("offers"))
        manifest = self.files[MANIFEST]

        def work(app):
            app.set_up()
            app.publish("offers", count=6)
            app.read("mail", 4)

        self.go_on(CrashImage(self.files, self.ledger), work)
        self.files[MANIFEST], self.last_manifest = manifest, None
        self.emptied = self.wanted_back = {"offers"}
        story = "took the manifest from before offers was created again"
        return InjectedFault(story, ("orphan", "different_times"), lambda _: False)

    def old_metadata(self):
        day = self.rng.randrange(2)
        story = "; ".join(self.replace(part, day) for part in (f"{OFFSETS}/", JOURNAL))
        return InjectedFault(story, ("different_times",), traces.Traces.journal_behind_logs)
