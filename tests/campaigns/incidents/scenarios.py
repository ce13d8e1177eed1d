"""Inject one or two faults into the taxi application's log directory, for ``advice.py``.

An *accident* is a single injected fault. A seed selects the accidents from ``WEIGHTS``, and the
backups that the operator has.

Give a new accident the weight 0 in ``WEIGHTS`` and its real weight in ``LATER_WEIGHTS``, so that
the seeds in existing tests keep their incidents.
"""

import copy
import gzip
import os
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from campaigns.incidents import traces
from campaigns.incidents.application import OFFICE, Application, Ledger
from campaigns.incidents.days import (
    JOURNAL,
    OFFSETS,
    PER_HISTORY,
    CrashImage,
    Days,
    another_day,
    run_broker_on,
)
from campaigns.incidents.exemptions import InAdvice
from campaigns.incidents.hidden import Hit, find_hit
from campaigns.incidents.invariants import MANIFEST
from cursus import layout

#: The accidents of the first seeds, so that few seeds cover the common ones.
FIRST = [
    ["old_offsets"],
    ["kill_in_commit", "rename_folder"],
    ["zero_backed_up"],
    ["lose_offsets"],
    ["leave_orphan", "conflict_copies"],
    ["flip_manifest", "zero_events"],
    ["delete_topic"],
    ["copy_while_running"],
]
#: In the order in which they can follow each other, with their weights.
WEIGHTS = {
    "kill": 2,
    "kill_in_commit": 2,
    "copy_while_running": 3,
    "empty_disk": 1,
    "older_directory": 2,
    "yesterdays_directory": 0,
    "diverge": 2,
    "delete_topic": 2,
    "truncate_topic": 2,
    "old_offsets": 2,
    "old_part": 2,
    "leave_orphan": 1,
    "lose": 3,
    "lose_topic": 3,
    "lose_wages": 0,
    "lose_manifest": 2,
    "flip_manifest": 0,
    "mark_manifest": 1,
    "lose_offsets": 2,
    "copytruncate": 2,
    "zero_backed_up": 3,
    "zero_records": 3,
    "zero_commits": 2,
    "zero_tail": 0,
    "delete_oldest": 0,
    "zero_events": 2,
    "zero_other": 1,
    "rename_log": 2,
    "rename_folder": 2,
    "rename_file": 1,
    "conflict_copies": 2,
    "forbid_writing": 1,
    "fill_disk": 1,
}
#: Tests name seeds, which must keep their stories. So only the seeds at these places of a history
#: are a second incident, and only those at the places in ``LATER`` have the later weights.
AFTER_A_RECOVERY = {2, 3, 11, 14, 16}
LATER = {0, 4, 9, *AFTER_A_RECOVERY}
LATER_WEIGHTS = WEIGHTS | {
    "yesterdays_directory": 5,
    "lose_wages": 3,
    "lose_manifest": 12,
    "flip_manifest": 8,
}
#: From this seed on, every seed can also have these accidents.
NEWEST_FROM, NEWEST_WEIGHTS = 100_000, {"zero_tail": 8, "delete_oldest": 4}
#: Each of these decides which directory the other accidents happen to.
ENDINGS = {*list(WEIGHTS)[: list(WEIGHTS).index("old_offsets")]}
#: Syncthing, Dropbox, Nextcloud, OneDrive and Google Drive.
CONFLICTS = [
    ".sync-conflict-20260304-101112-K3XQ7ZD",
    " (Ann's conflicted copy 2026-03-04)",
    " (conflicted copy 2026-03-04 101112)",
    "-DESKTOP-4F7Q2",
    " (1)",
]


class InjectedFault(NamedTuple):
    """``names`` has the kinds that are true of it, and the first is its proper name.

    ``trace`` tells from the files after all accidents whether they show this one. A ``harmless``
    accident must cost nothing. If it happens alone, the recovery steps alone bring back what the
    copies have of the topics in ``restores``, and there is an offer of the kind ``offer``.
    """

    story: str
    names: tuple[str, ...]
    trace: Callable[[traces.Traces], bool] = lambda _: True
    harmless: bool = False
    restores: tuple[str, ...] = ()
    offer: str | None = None
    hit: Hit = Hit()

    @property
    def bounded(self):
        """Do the files still show where each log ended?"""
        return self.harmless or self.names[0] in {"orphan", "damaged_bytes"}


def harmless_fault(story, name, **more):
    """An accident after which the files are fine."""
    return InjectedFault(story, (name,), lambda _: False, **more)


def interruption(rng):
    """The command that is killed, whether a new verdict follows, and the seconds that it gets."""
    victim, seconds = rng.choice([(None, 0), ("inspect-db recover", 2), ("cursus replace", 0.2)])
    return victim, rng.random() < 0.5, seconds * rng.random() ** 2


def is_at(places, seed, only=WEIGHTS):
    """Does a seed of the whole campaign have one of these places in its history?"""
    return only is WEIGHTS and seed >= len(FIRST) and seed % PER_HISTORY in places


class NoFileError(Exception):
    """The first accident has left no file for the second."""


class FaultScenario:
    """``files`` is the directory afterwards, and ``ledger`` is what it should hold.

    The operator names ``copies``, and the backups from before a recovery in ``earlier``. ``only``
    limits the accidents, and ``chosen`` sets them.
    """

    #: The records whose bytes have changed silently, in the directory or in a backup.
    changes = ()
    #: Those of the directory that fail their checksums, and of which no backup has a good copy.
    uncopied = ()
    #: The records of a compacted topic that only a backup shows as lost, the removed records that
    #: an accident has put back, and the orphans that the operator wants back.
    lost_keys = revived = wanted_back = frozenset()
    #: Records that expired after the newest backup, in a log that is lost with its start record.
    expired_unseen = frozenset()
    #: What a broker has done on the damage before anybody looked (``restarts.py``).
    restart = None
    #: Each group with each lost record that it has passed after that restart, without reading it.
    passed_in_gaps = frozenset()
    #: The topic that the operator remembers having deleted after the last backup.
    deleted = None
    #: The option of ``cursus backup`` that has made the copies, if the configuration names them.
    configured = None
    #: The records that retention has removed after the accident.
    purged_later = frozenset()

    def __init__(self, seed: int, days: Days, only=WEIGHTS, chosen=None):
        self.rng = rng = random.Random(f"mishap {seed}")
        self.days, self.accidents = days, []
        later = is_at(LATER, seed, only)
        weights = LATER_WEIGHTS if later else WEIGHTS
        weights = weights | NEWEST_WEIGHTS if seed >= NEWEST_FROM else weights
        weights = {name: weight for name, weight in weights.items() if name in only}
        while not self.accidents:
            self.touched, self.moves, self.conflicts = set(), [], None
            #: The file that the broker cannot write, and whether its disk is full.
            self.forbidden, self.full = None, False
            #: The topics that somebody has deleted or truncated after the last backup.
            self.emptied, self.deleted, self.older = set(), None, Ledger()
            #: What a killed commit had still to write, if the journal has lost that commit.
            self.lost_decision = Hit()
            self.ledger, self.files = days.stops[-1].ledger, dict(days.stops[-1].files)
            self.copies = [days.stops[n] for n in rng.choice([[], [], [0], [1], [1, 0]])]
            self.frames = traces.frames_by_value(self.files)
            #: The manifest as the broker has left it.
            self.last_manifest = self.files[MANIFEST][0]
            names = chosen or (FIRST[seed] if seed < len(FIRST) else self.choose(weights))
            with suppress(NoFileError):
                self.accidents = [self.happen(name) for name in names]
        self.interruption = interruption(random.Random(f"interruption {seed}"))
        other = random.Random(f"operator {seed}")
        self.earlier = other.sample(days.earlier, other.randint(1, 2)) if days.earlier else []
        self.named = self.copies + self.earlier
        if self.earlier:
            other.shuffle(self.named)
        #: The file of expectations with which the operator tries another recovery.
        self.expects = other.choice([None, "outdated", "contradictory"]) if later else None
        self.hidden = self._find_hidden_damage()
        self._finish()

    def followed_by(self, name):
        """The scenario with one more fault and the same copies. Raises :class:`NoFileError`."""
        more = copy.copy(self)
        more.files, more.touched, more.moves = dict(self.unmoved), {*self.touched}, [*self.moves]
        more.accidents = [*self.accidents, more.happen(name)]
        more.copies = self.copies
        more._finish()
        return more

    def _finish(self):
        self.traces = traces.Traces(self.files, self.ledger)
        self.unmoved = dict(self.files)
        for old, new in self.moves:
            self.move(old, new)
        if self.conflicts:
            self.duplicate(*self.conflicts)

    @property
    def story(self):
        story = "; ".join(accident.story for accident in self.accidents)
        return "after a recovery, " * bool(self.earlier) + story

    @property
    def backups(self):
        return [backup.files for backup in self.copies]

    def remove_from_backups(self, topic):
        """Continue with copies of the backups that lack the directory of a topic."""

        def strip(backup):
            kept = {name: it for name, it in backup.files.items() if name.split("/")[0] != topic}
            records = {it: at for it, at in backup.ledger.records.items() if it.topic != topic}
            return backup._replace(files=kept, ledger=replace(backup.ledger, records=records))

        self.copies, self.named = list(map(strip, self.copies)), list(map(strip, self.named))

    def find_ledger_of_files(self) -> Ledger:
        """Return the ledger as the files tell it, if they have gone back in time unnoticed."""
        if not self.files:
            return self.copies[0].ledger  # a new disk gets the backup as it is
        if self.older.records:
            return self.older
        return replace(self.ledger, processed=self.ledger.processed - self.hidden.reads)

    def _find_hidden_damage(self) -> Hit:
        """Return what the accidents without a trace have hit. Harmless ones must cost nothing."""
        hidden, seen = Hit(), traces.Traces(self.files, self.ledger)
        for accident in self.accidents:
            if not (accident.harmless or accident.trace(seen)):
                hidden |= accident.hit
        # Without the journal and the payments, nothing shows that there were any transactions.
        is_traceless = not (seen.journal or seen.log("payments/"))
        if InAdvice.VANISHED_COMMIT.applies(any(self.lost_decision) and is_traceless):
            hidden |= self.lost_decision
        return hidden

    def happen(self, name):
        """A later accident can remove a trace of this one, but it cannot add one."""
        if not self.files and name != "fill_disk":
            raise NoFileError
        before = traces.Traces(self.files, self.ledger)
        accident = getattr(self, name)()
        after = traces.Traces(self.files, self.ledger)
        accident = accident._replace(hit=find_hit(before, after))
        if before.unfinished() and not after.unfinished():
            self.lost_decision = accident.hit
        if name in ENDINGS:
            self.last_manifest = self.files.get(MANIFEST, [None])[0]
        if accident.trace(after):
            return accident
        return accident._replace(trace=lambda _: False)

    def choose(self, weights):
        while True:
            drawn = self.rng.choices([*weights], [*weights.values()], k=self.rng.randint(1, 2))
            if len(ENDINGS.intersection(drawn)) < 2:
                return [name for name in weights if name in drawn]

    def have_a_copy(self):
        self.copies = self.copies or [self.days.stops[self.rng.randrange(2)]]

    def pick(self, names):
        """One of ``names`` that is untouched, because a second accident would hide the first."""
        free = [
            name
            for name in sorted(names)
            if not any(name.startswith(other) or other.startswith(name) for other in self.touched)
        ]
        if not free:
            raise NoFileError
        name = self.rng.choice(free)
        self.touched.add(name)
        return name

    def logs(self, *topics, least=1):
        return [
            name
            for name, (data, _) in self.files.items()
            if name.startswith(topics) and name.endswith(".log") and len(data) >= least
        ]

    # -- how the last day ends -------------------------------------------------------------

    def kill(self, moments=None):
        moment = self.rng.choice(moments or self.days.moments)
        self.ledger, self.files = moment.ledger, dict(moment.files)
        story = "killed inside a commit" if moment.in_commit else "killed"
        torn = moment.write and moment.write[0] in self.files and self.rng.random() < 0.5
        if torn:
            name, data = moment.write
            content = self.files[name][0] + data[: self.rng.randint(1, 30)]
            self.files[name] = (content, len(content))
            self.touched.add(name)
            story += f" while writing {name}"
        return InjectedFault(story, ("crash",), lambda seen: bool(torn) or seen.unfinished(), True)

    def kill_in_commit(self):
        return self.kill([moment for moment in self.days.moments if moment.in_commit])

    def copy_while_running(self):
        """``cp`` or ``rsync`` reads the files one by one, each folder in any order."""
        span = self.rng.choice([20, 60, 120])
        first = self.rng.randrange(len(self.days.moments) - span)
        moments = self.days.moments[first : first + span]
        busy = sorted(name for name in moments[0].files if not name.startswith(OFFICE))
        busy = [name for name in busy if not name.endswith(".start")]  # nothing expires by day
        names = self.rng.sample(busy, len(busy))
        folders = sorted({name.partition("/")[0] for name in names})
        self.rng.shuffle(folders)
        names.sort(key=lambda name: folders.index(name.partition("/")[0]))
        self.files = {name: file for name, file in moments[0].files.items() if name not in busy}
        for number, name in enumerate(names):
            moment = moments[number * span // len(names)]
            if name in moment.files:
                self.files[name] = moment.files[name]
        self.ledger = moment.ledger
        story = f"copied from moment {first} to {first + span} in the order {' '.join(folders)}"
        # The copy has the unfinished work of a broker that never shut down, as after a crash.
        return InjectedFault(story, ("different_times", "crash"), traces.Traces.disagree)

    # -- a whole directory that is fine, but not the right one -----------------------------

    def empty_disk(self):
        self.files, day = {}, self.rng.randrange(3)
        self.copies = [self.days.stops[day]]
        self.frames |= traces.frames_by_value(self.backups[0])
        story = f"a new disk beside backup {day}"
        return InjectedFault(story, ("another directory", "missing"), lambda _: False)

    def older_directory(self):
        day = self.rng.randrange(2)
        self.files, self.older = dict(self.days.stops[day].files), self.days.stops[day].ledger
        self.frames |= traces.frames_by_value(self.files)
        self.copies = [self.days.stops[self.rng.randint(day + 1, 2)]]
        return harmless_fault(f"went back to backup {day} beside a newer copy", "another directory")

    def yesterdays_directory(self):
        """On the other disk, the broker has continued, and retention may have deleted records."""
        expires = self.rng.random() < 0.6

        def evening(app):
            """Both disks have the new segment, so they are clearly from one history."""
            app.storage.partition("clicks", 0).roll()
            app.publish("clicks")

        def work(app):
            app.serial += 100  # the evening has used the first numbers
            another_day(app)
            if expires:
                app.publish("clicks", count=12)
                app.expire("clicks", 0)

        self.go_on(self.days.stops[2], evening)
        newer = run_broker_on(
            CrashImage(self.files, self.ledger), self.days.settings, self.rng, work
        )
        self.older, self.ledger, self.copies = self.ledger, newer.ledger, [newer]
        self.frames |= traces.frames_by_value(newer.files)
        story = "went back one day beside the newer disk" + ", where records expired" * expires
        return harmless_fault(story, "another directory")

    def diverge(self):
        """A backup was put into service, and then the old disk turned up."""
        self.go_on(self.days.stops[1], another_day)
        self.copies = [self.days.stops[2]]
        return harmless_fault(
            "continued backup 1 beside the old disk", "another history", harmless=True
        )

    def delete_topic(self):
        fault = self.remove("deleted", Application.delete)
        (self.deleted,) = self.emptied
        return fault

    def truncate_topic(self):
        return self.remove("truncated", Application.truncate)

    def remove(self, verb, request):
        """A mistake that the broker carries out. The application may start again afterwards."""
        topic, again = self.rng.choice(["rides", "trips", "offers"]), self.rng.random() < 0.5

        def work(app):
            request(app, topic)
            if topic == "trips":
                app.ledger.snapshots.clear()
            if again:
                app.set_up()
                app.append() if topic == "trips" else app.publish(topic)

        self.go_on(self.days.stops[2], work)
        self.copies, self.emptied = [self.days.stops[self.rng.randint(1, 2)]], {topic}
        story = f"{verb} {topic}" + " and used it again" * again
        return harmless_fault(story, "on purpose", harmless=True)

    def go_on(self, start, work):
        self.files, self.ledger, *_ = run_broker_on(start, self.days.settings, self.rng, work)
        self.frames |= traces.frames_by_value(self.files)

    # -- parts from a backup ---------------------------------------------------------------

    def replace(self, part, day):
        self.drop(part)
        older = self.days.stops[day].files
        self.files |= {name: file for name, file in older.items() if name.startswith(part)}
        return f"took {part} from backup {day}"

    def old_offsets(self):
        story = self.replace(self.pick([f"{OFFSETS}/"]), self.rng.randrange(2))
        return InjectedFault(story, ("different_times",), traces.Traces.offsets_behind_journal)

    def old_part(self):
        part = self.pick(["rides/", "payments/", "trips/", JOURNAL, MANIFEST])
        # The manifest has not changed since the second backup.
        story = self.replace(part, 0 if part == MANIFEST else self.rng.randrange(2))
        if part == MANIFEST and not self._has_later_epoch("offers"):
            # Only the later epoch of offers proves that the manifest is old. Without it, the files
            # are those of lost topics, and of a crash while partitions were added.
            return InjectedFault(story, ("missing", "different_times", "crash"))
        if part == MANIFEST:
            return InjectedFault(story, ("different_times",))
        if part == JOURNAL:
            return InjectedFault(story, ("different_times",), traces.Traces.journal_behind_logs)
        return InjectedFault(story, ("different_times",), lambda seen: seen.shows_loss(part[:-1]))

    def _has_later_epoch(self, topic):
        """A truncation writes this marker, and a deletion removes it."""
        return f"{topic}/{layout.LIFECYCLE_EPOCH}" in self.files

    def leave_orphan(self):
        """The deletion of a topic has stopped after the manifest.

        Without the manifest, a topic that was created after the last backup has the same bytes.
        """
        self.replace(self.pick(["trial/"]), 0)

        def shows(seen):
            return MANIFEST in seen.files and not seen.declares("trial")

        return InjectedFault("left the folder trial", ("orphan",), shows, harmless=True)

    # -- lost files ------------------------------------------------------------------------

    def lose(self):
        log = self.rng.choice(self.logs("rides", "payments", "trips", "offers", OFFSETS))
        segment, partition = log.removesuffix("log"), log.partition("_segment")[0]
        parts = [log, segment, partition, log.partition("/")[0] + "/", JOURNAL, MANIFEST]
        part = self.drop(self.pick(parts))
        if part in {log, segment}:
            return InjectedFault(
                f"lost {part}*", ("missing",), lambda seen: seen.misses_segment(log)
            )
        return InjectedFault(f"lost {part}*", ("missing",))

    def drop(self, part):
        self.files = {name: file for name, file in self.files.items() if not name.startswith(part)}
        return part

    def lose_topic(self):
        self.have_a_copy()
        folders = {name.partition("/")[0] + "/" for name in self.logs("rides", "pay", "trips", "o")}
        topic = self.drop(self.pick(folders))[:-1]
        return InjectedFault(f"removed the folder {topic}", ("missing",), restores=(topic,))

    def lose_wages(self):
        self.have_a_copy()
        self.drop(self.pick(["wages/"]))
        return InjectedFault("removed the folder wages", ("missing",), restores=("wages",))

    def flip_manifest(self):
        """The name of a setting changes, so that a lenient reader takes its default."""
        data, size = self.files[self.pick([MANIFEST])]
        topic, setting = self.rng.choice(
            [("wages", "auth_policy"), ("clicks", "auth_policy"), ("tariffs", "cleanup_policy")]
        )
        at = data.index(setting.encode(), data.index(f'"{topic}"'.encode()))
        self.files[MANIFEST] = (data[:at] + bytes([data[at] ^ 2]) + data[at + 1 :], size)
        story = f"flipped a bit in the name {setting} of {topic}"
        # The manifest is still JSON, so a person or another release could have written it.
        return InjectedFault(story, ("unknown", "damaged_bytes"), harmless=True)

    def lose_manifest(self):
        self.have_a_copy()
        self.drop(self.pick([MANIFEST]))
        return InjectedFault("removed the manifest", ("missing",), restores=(MANIFEST,))

    def mark_manifest(self):
        data, size = self.files[self.pick([MANIFEST])]
        self.files[MANIFEST] = (b"\xef\xbb\xbf" + data, size + 3)
        story = "saved the manifest with a byte order mark"
        return InjectedFault(story, ("damaged_bytes",), harmless=True, restores=(MANIFEST,))

    def lose_offsets(self):
        self.have_a_copy()
        self.drop(self.pick([f"{OFFSETS}/"]))
        story = f"removed the folder {OFFSETS}"
        return InjectedFault(story, ("missing",), restores=(OFFSETS,))

    def copytruncate(self):
        """logrotate copies and empties an active log. The broker goes on at its old position."""
        logs = sorted(self.logs("rides", "payments", "trips", "offers", least=0))
        active = {name.partition("_segment")[0]: name for name in logs}.values()
        ends = {name: [end for _, end in traces.frames(self.files[name][0])] for name in active}
        name = self.pick(name for name in active if len(ends[name]) > 1)
        size, cut = self.files[name][1], self.rng.choice(ends[name][:-1])
        self.moves.append((name, cut))
        story = f"rotated {name} with copytruncate at byte {cut} of {size}"
        return InjectedFault(story, ("damaged_bytes", "renamed"), harmless=True)

    # -- bad sectors -----------------------------------------------------------------------

    def zero(self, name, within=None, blocks=1):
        """Zero sectors of 512 bytes that begin in the first ``within`` bytes."""
        data, size = self.files[name]
        within = min(within or size, size)
        # The last 150 bytes can be a value alone, and nothing checks values.
        sectors = range(0, max(within - 150, 1), 512)
        starts = sorted(self.rng.sample(sectors, min(blocks, len(sectors))))
        hit = bytearray(data)
        for start in starts:
            hit[start : start + 512] = bytes(len(data[start : start + 512]))
        self.files[name] = (bytes(hit), size)
        stop = traces.end_of_frame(data, starts[-1] + 512) if name.endswith(".log") else size
        # If a copy has continued differently, nothing shows that it had the destroyed bytes.
        known = self.ledger.records.keys() | self.ledger.removed
        copies = (it.files for it in self.copies if it.ledger.records.keys() <= known)
        covered = any(files.get(name, [b""])[0][:stop] == data[:stop] for files in copies)
        story = f"zeroed {name} at {starts}" + ", which a backup covers" * covered
        return InjectedFault(story, ("damaged_bytes",), harmless=covered)

    def zero_backed_up(self):
        backup = self.days.stops[1].files
        self.copies = [self.days.stops[1], *(it for it in self.copies if it is self.days.stops[2])]
        logs = self.logs("rides", "payments")
        name = self.pick(name for name in logs if len(backup.get(name, [b""])[0]) > 1024)
        return self.zero(name, backup[name][1] - 512, blocks=2)

    def zero_records(self):
        name = self.pick(self.logs("rides", "payments", "offers", "clicks"))
        return self.zero(name, blocks=self.rng.randint(1, 2))

    def zero_commits(self):
        return self.zero(self.pick(self.logs(OFFSETS)))

    def zero_tail(self):
        """A power cut has made a log of commits longer, but has not written the data."""
        logs = sorted(self.logs(OFFSETS, least=0))
        name = self.pick({it.partition("_segment")[0]: it for it in logs}.values())
        written = self.files[name][0]
        data = written + bytes(self.rng.choice([16, 400, 4096]))
        self.files[name] = (data, len(data))
        story = f"left zeros at the end of {name}"
        if (len(written) - 1) // 4096 != (len(data) - 1) // 4096:  # they reach another block
            return InjectedFault(story, ("damaged_bytes",))
        # A start cuts nearly all such zeros as a torn tail, unless there is other damage too.
        return InjectedFault(story, ("crash", "damaged_bytes"), lambda _: len(self.accidents) < 2)

    def delete_oldest(self):
        """Somebody frees space."""
        self.have_a_copy()
        logs = sorted(self.logs("rides", "payments", "offers", least=0))
        pairs = ((it.partition("_segment")[0], it, after) for it, after in pairwise(logs))
        closed = {part: it for part, it, after in reversed([*pairs]) if after.startswith(part)}
        log = self.pick(closed.values())
        self.drop(log.removesuffix("log"))
        story = f"deleted {log} to free space"
        return InjectedFault(story, ("missing",), lambda seen: seen.misses_segment(log))

    def zero_events(self):
        return self.zero(self.pick(self.logs("trips")))

    def zero_other(self):
        return self.zero(self.pick({JOURNAL, MANIFEST} & self.files.keys()))

    # -- renames, which come last, because they hide no trace ------------------------------

    def rename(self, old, new):
        self.moves.append((old, new))
        return InjectedFault(f"renamed {old} to {new}", ("renamed",), harmless=True)

    def rename_log(self):
        name = self.pick(self.logs("rides", "payments", "trips", OFFSETS))
        return self.rename(name, name + self.rng.choice([".1", ".1", ".gz", ".bak"]))

    def rename_folder(self):
        folders = {name.partition("/")[0] for name in self.logs("rides", "pay", "trips", OFFSETS)}
        name = self.rng.choice(sorted(folders))
        return self.rename(f"{name}/", name + self.rng.choice([".old/", "-backup/"]))

    def rename_file(self):
        name = self.pick({JOURNAL, MANIFEST} & self.files.keys())
        return self.rename(name, f"{name}.bak")

    def move(self, old, new):
        if isinstance(new, int):  # only the bytes before this position
            data, size = self.files[old]
            self.files |= {f"{old}.1": (data[:new], new), old: (bytes(new) + data[new:], size)}
            return
        for name in list(self.files):
            if name == old or (old.endswith("/") and name.startswith(old)):
                data, _ = file = self.files.pop(name)
                if new.endswith(".gz"):
                    data = gzip.compress(data, mtime=0)
                    file = (data, len(data))
                self.files[new + name.removeprefix(old)] = file

    # -- the files are fine ----------------------------------------------------------------

    def conflict_copies(self):
        self.conflicts = self.rng.choice(CONFLICTS), self.rng.randint(1, 4)
        story = "a sync tool left copies with {!r} of {} logs".format(*self.conflicts)
        return InjectedFault(story, ("conflict_copies",), harmless=True)

    def duplicate(self, mark, count):
        """Each log was seen at two moments, and either version can have kept the name."""
        busy = [name for name in self.files if not name.startswith(OFFICE)]
        logs = [name for name in self.logs("") if name in busy]
        others = [name for name in busy if name.endswith((".hwm", MANIFEST, JOURNAL))]
        for name in (*self.rng.sample(logs, count), *self.rng.sample(others, count - 1)):
            versions = [self.files[name]] * 2
            if name in logs:
                data = versions[0][0]
                cut = self.rng.choice([0, *(end for _, end in traces.frames(data))])
                versions[self.rng.randrange(2)] = (data[:cut], cut)
            self.files[name], self.files[mark.join(os.path.splitext(name))] = versions

    def forbid_writing(self):
        opened = [name for name in self.files if name in {JOURNAL, ".cursus.lock"}]
        moved = [old for old, _ in self.moves]
        folders = {name.partition("/")[0] + "/" for name in self.logs("rides", "trips", OFFSETS)}
        self.forbidden = self.rng.choice(
            [it for it in sorted({*opened, *folders}) if it not in moved]
        )
        story = f"took away the right to write {self.forbidden}"
        return harmless_fault(story, "permissions", harmless=True, offer="permissions")

    def fill_disk(self):
        self.full = True
        return harmless_fault("filled the disk", "space", harmless=True, offer="space")
