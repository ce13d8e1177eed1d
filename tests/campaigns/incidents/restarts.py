"""Let the broker and the application restart on the damage, before anybody looks at it.

On a server, systemd starts the broker at boot. :func:`find_lost_ends` tells from the bytes alone
whether the rule of proof applies to a log that has lost its end, and the invariants below check
what the rule promises: the strict verdict shows the gap, no group skips a new record, and the steps
restore what a backup has. The totals count the losses that stay unprovable. The application may get
only the errors that lost events explain. ``advice.py`` and the bank both use these invariants.

For ``advice.py``, the even seeds from ``RESTARTED_FROM`` up to ``days.WITNESSED_FROM`` have a
:class:`RestartScenario`.
"""

import json
import re
import struct
import tempfile
from contextlib import contextmanager
from functools import partial
from math import inf
from pathlib import Path
from typing import NamedTuple

from campaigns.incidents import traces
from campaigns.incidents.application import GROUPS, Application
from campaigns.incidents.days import OFFSETS, WITNESSED_FROM, list_work
from campaigns.incidents.exemptions import AfterRestart
from campaigns.incidents.hidden import Hit
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.scenarios import FaultScenario, InjectedFault
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import decode
from cursus.storage.errors import StoreError

RESTARTED_FROM = 500_000
_SEGMENT_FILE = re.compile(r"(\w+)/partition_(\d+)_segment_(\d+)\.(log|index)")


def is_restarted(seed):
    return RESTARTED_FROM <= seed < WITNESSED_FROM and seed % 2 == 0


class LostEnd(NamedTuple):
    """A log that had ``old_end`` offsets, and has only ``end`` now."""

    end: int
    old_end: int
    is_proven: bool
    #: Was its checkpoint below ``old_end``?
    lagged: bool


class _LogFiles:
    """What the files of one partition say. ``files`` maps each path to its bytes."""

    def __init__(self, files, topic, number):
        self.files, self.stem = files, f"{topic}/partition_{number}"
        self.logs, self.indexes = {}, {}
        for match in filter(None, map(_SEGMENT_FILE.fullmatch, sorted(files))):
            if (match[1], int(match[2])) == (topic, number):
                (self.logs if match[4] == "log" else self.indexes)[int(match[3])] = files[match[0]]
        self.checkpoint = int(files.get(f"{self.stem}.hwm") or 0)
        path = layout.aggregate_path(topic, number, layout.FileKind.AGGREGATE_INDEX)
        self.event_index = files.get(path, b"")
        self.base = max(self.logs, default=0)
        data = self.logs.get(self.base, b"")
        stops = [stop for _, stop in traces.frames(data) if stop <= len(data)]
        self.end, self.is_torn = self.base + len(stops), max(stops, default=0) < len(data)

    def has_second_witness(self, committed):
        entries = [offset for data in self.indexes.values() for offset, at in _rows(data, 2) if at]
        entries += [offset for _, _, offset, _ in _rows(self.event_index, 4)]
        return (
            self.is_torn
            or max(self.indexes, default=0) > self.base
            or max(entries, default=-1) >= self.end
            or committed > self.end
            or self._lacks_records_of_a_producer()
        )

    def _lacks_records_of_a_producer(self):
        """Only a whole log counts, because retention and compaction also remove such records."""
        if min(self.logs) or any(
            it.startswith(self.stem) and "compacted" in it for it in self.files
        ):
            return False
        records = (
            decode(data, start + 4, stop)
            for data in self.logs.values()
            for start, stop in traces.frames(data)
        )
        present = {(it.producer_id.decode(), it.epoch, it.sequence) for it in records}
        stored = json.loads(self.files.get(f"{self.stem}.producers", "{}"))
        return any((name, it["epoch"], it["seq"]) not in present for name, it in stored.items())


def _rows(data, width):
    return struct.iter_unpack(f">{width}Q", data[: len(data) - len(data) % (8 * width)])


def find_lost_ends(healthy, damaged, groups) -> dict[tuple[str, int], LostEnd]:
    """Compare two results of ``copy_of``. ``groups`` are those of the restarted engine."""
    before, after = ({name: it[0] for name, it in files.items()} for files in (healthy, damaged))
    matches = filter(None, map(_SEGMENT_FILE.fullmatch, after))
    lost_ends = {}
    for topic, number in {(it[1], int(it[2])) for it in matches if it[1] != OFFSETS}:
        old, new = _LogFiles(before, topic, number), _LogFiles(after, topic, number)
        if new.logs and new.end < old.end:
            offsets = (it.offsets.get(topic, {}).get(number, 0) for it in groups.values())
            committed = max(offsets, default=0)
            is_proven = new.checkpoint > new.end and new.has_second_witness(committed)
            lost_ends[topic, number] = LostEnd(
                new.end, old.end, is_proven, new.checkpoint < old.end
            )
    return lost_ends


class Restart:
    """What a start on the damage has done. Create it before the application writes."""

    def __init__(self, healthy, damaged, storage):
        self.lost_ends = find_lost_ends(healthy, damaged, storage.groups)
        self.proven = {key for key, it in self.lost_ends.items() if it.is_proven}
        self.unproven = self.lost_ends.keys() - self.proven
        #: The base offset of each new segment.
        self.gap_ends = {
            key: base
            for key, log in storage.partitions.items()
            for base in [log.inner.extent.bases[-1]]
            if f"{key[0]}/partition_{key[1]}_segment_{base:020}.log" not in damaged
            if key[0] != OFFSETS and base
        }
        #: The proven losses that reach above all that the files still show.
        self.partly_reused = {
            key for key in self.proven if self.gap_ends.get(key, 0) < self.lost_ends[key].old_end
        }
        self.whole_gaps = self.proven - self.partly_reused
        #: The records that were acknowledged after the start.
        self.new_records = []
        #: The records of an unfinished commit that the start has written from the journal.
        self.finished_records = []

    @property
    def reuses_offsets(self):
        return bool(self.unproven or self.partly_reused)

    @property
    def topics_with_reused_offsets(self):
        return {topic for topic, _ in self.unproven | self.partly_reused}

    def select_overwritten(self, offsets):
        """Of the records with these old ``offsets``, return the lost ones that are in no gap."""
        first_reused = {key: self.lost_ends[key].end for key in self.unproven}
        for key in self.partly_reused:
            first_reused[key] = self.gap_ends.get(key, self.lost_ends[key].end)
        return {it for it, at in offsets.items() if at >= first_reused.get(it[:2], inf)}

    def count(self):
        """Yield a name for each thing that the campaigns count."""
        yield "restarts"
        for key, item in self.lost_ends.items():
            if key in self.partly_reused:
                yield "lost ends: proven, but the part above the checkpoint is UNPROVABLE"
            elif item.is_proven:
                yield "lost ends: proven" + ", although the checkpoint lagged" * item.lagged
            else:
                yield "lost ends: UNPROVABLE" + ", with a lagging checkpoint" * item.lagged


@contextmanager
def tolerate_explained_errors(surviving, lost=()):
    """Ignore the errors that follow from lost events. The arguments are records before the work."""
    try:
        yield
    except StoreError as error:
        if not _is_explained(error, surviving, lost):
            raise


def _is_explained(error, surviving, lost):
    if error.code == "stream_index_gap":
        versions = {(it.key, it.version) for it in surviving}
        has_gap = any(at > 1 and (key, at - 1) not in versions for key, at in versions)
        return AfterRestart.VERSION_GAP.applies(has_gap)
    if error.code == "snapshot_version_exceeds_stream":
        is_lost = any(it.version == error.detail["version"] for it in lost)
        return AfterRestart.SNAPSHOT_OF_LOST_EVENT.applies(is_lost)
    return False


def only_proven_losses_get_a_gap(restart):
    if missed := restart.proven - restart.gap_ends.keys():
        yield f"the broker reuses the offsets of proven losses: {sorted(missed)}"
    if invented := restart.gap_ends.keys() - restart.lost_ends.keys():
        yield f"the broker leaves a gap in logs that have lost nothing: {sorted(invented)}"


def the_strict_verdict_shows_the_loss(restart, operator):
    """It needs no backup for that."""
    if restart.proven:
        command = "inspect-db verdict logs --config cursus.json --json; echo $?"
        text, _, status = operator.run(command).rstrip().rpartition("\n")
        codes = {"segment_offsets_gap", "segment_ends_early"}
        paths = (it["path"] for it in json.loads(text)["findings"] if it["code"] in codes)
        shown = {(it[1], int(it[2])) for it in map(_SEGMENT_FILE.fullmatch, paths)}
        if status == "0" or not restart.proven <= shown:
            yield f"the strict verdict exits with {status}, and shows gaps only in {sorted(shown)}"


def no_new_record_is_hidden(restart, served):
    if hidden := [it for it in restart.new_records if it not in served]:
        yield f"records from after the start are not served, such as {hidden[0]}"


def no_group_skips_a_new_record(restart, group, topic, received):
    """``received`` tells whether the group has got a record, before or after the steps."""
    skipped = {it for it in restart.new_records if it.topic == topic and not received(it)}
    if skipped := drop_unprovable_skips(restart, skipped):
        yield f"{group} skips {len(skipped)} records from after the start, such as {min(skipped)}"


def drop_unprovable_skips(restart, skipped):
    """This is the limit of the rule of proof: without a gap, a group can be ahead of its log."""
    reusing = (it for it in restart.new_records if it[:2] in restart.unproven)
    return AfterRestart.REUSED_OFFSETS.subtract(skipped, reusing)


def a_backup_fills_the_gap(restart, in_backup, served):
    """Only the events of an aggregate that has continued stay lost."""
    first_new = {}
    for entry in (it for it in restart.new_records if it.version):
        first_new.setdefault(entry.key, entry.version)
    lost = {it for it in in_backup if it[:2] in restart.proven and it not in served}
    overtaken = (it for it in lost if it.version >= first_new.get(it.key, inf))
    if lost := sorted(AfterRestart.OVERTAKEN_EVENTS.subtract(lost, overtaken)):
        yield f"the steps do not restore {len(lost)} records of a backup, such as {lost[0]}"


class RestartScenario(FaultScenario):
    """One or two logs lose records, in half of the seeds after a kill. Then everything restarts.

    ``restart`` is ``None`` if the broker refuses to start, which changes no file.
    """

    def choose(self, _):
        #: The files before the first loss, and the partition that each accident has hit.
        self.healthy, self.hit_logs = None, {}
        if self.rng.random() < 0.7:
            self.have_a_copy()
        losses = ["cut_log", "lose_last_segment", "lose"]
        return [
            *self.rng.choice([[], [], ["kill"], ["kill_in_commit"]]),
            *self.rng.choices(losses, [6, 3, 1], k=self.rng.choice([1, 1, 2])),
        ]

    def happen(self, name):
        if self.healthy is None and not name.startswith("kill"):
            self.healthy = dict(self.files)
        return super().happen(name)

    def _pick_active_log(self):
        logs = sorted(self.logs("rides", "payments", "trips", "offers", "clicks", least=0))
        active = {name.partition("_segment")[0]: name for name in logs}.values()
        return self.pick(name for name in active if self.files[name][0])

    def cut_log(self):
        """A file system check truncates a log, inside a record or between two."""
        name = self._pick_active_log()
        data = self.files[name][0]
        starts = [start for start, stop in traces.frames(data) if stop <= len(data)] or [0]
        size = self.rng.choice(starts) + self.rng.choice([0, 20])
        self.files[name] = (data[:size], len(data[:size]))
        return self._lost(f"cut {name} at byte {size}", name)

    def lose_last_segment(self):
        name = self._pick_active_log()
        part = self.drop(self.rng.choice([name, name.removesuffix("log")]))
        return self._lost(f"lost {part}*", name)

    def _lost(self, story, log):
        """Above a lagging checkpoint, the loss looks like a crash, or like an older copy."""
        topic, number, *_ = _SEGMENT_FILE.fullmatch(log).groups()
        self.hit_logs[story] = topic, int(number)
        checkpoint = int(self.files.get(f"{topic}/partition_{number}.hwm", [0])[0])

        def shows(seen):
            absent = (it for it in seen.absent() if it[:2] == (topic, int(number)))
            return any(self.ledger.records[it] < checkpoint for it in absent)

        return InjectedFault(story, ("missing", "crash", "different_times"), shows)

    def _finish(self):
        self.restart = None
        with tempfile.TemporaryDirectory() as name:
            put(self.files, Path(name))
            with BlockingRuntime.start(name, self.days.settings) as runtime:
                if runtime.storage is not None:
                    self._run_application(runtime.storage)
            if self.restart:
                self.files = copy_of(Path(name))
                self.frames |= traces.frames_by_value(self.files)
        super()._finish()

    def _run_application(self, storage):
        restart = self.restart = Restart(self.healthy, self.files, storage)
        app = Application(storage, self.rng, self.ledger, serial=5_000)
        app.set_up()  # a group can be lost with its log
        steps = list(list_work(app))
        damaged = traces.Traces(self.files, self.ledger)
        lost = damaged.find_lost()
        restart.finished_records = [it for it in damaged.absent() if damaged.is_due(it)]
        for step in steps[: self.rng.choice([0, 4, len(steps) // 3, len(steps)])]:
            with tolerate_explained_errors(self.ledger.records.keys() - lost, lost):
                step()
        restart.new_records = [it for it in app.ledger.records if it not in self.ledger.records]
        self.passed_in_gaps = {
            (group, entry)
            for entry in damaged.absent()
            for group, topic in GROUPS.items()
            if entry.topic == topic and (group, entry) not in app.ledger.processed
            if self.ledger.records[entry]
            < storage.groups[group].offsets.get(topic, {}).get(entry.partition, 0)
        }
        # The start removes the last signs of the records outside its gaps, and of a lost decision.
        overwritten = lost & restart.select_overwritten(self.ledger.records)
        self.hidden |= Hit(frozenset(overwritten)) | self.lost_decision
        self.ledger = app.ledger
        # The start has removed the signs of a crash, and those of the losses without a whole gap.
        self.accidents = [
            it._replace(trace=partial(_return, self.hit_logs.get(it.story) in restart.whole_gaps))
            for it in self.accidents
        ]
        self.accidents.append(InjectedFault("restarted", ("restart",), lambda _: False, True))


def _return(value, _):
    return value


def check_restarted_application(scenario, outcome):
    """Yield the violations of the invariants that need the result of the recovery steps."""
    restart, served = scenario.restart, set(outcome.served)
    yield from no_new_record_is_hidden(restart, served)
    for group, topic in GROUPS.items():
        done = {entry for name, entry in scenario.ledger.processed if name == group}
        received = done.union(outcome.received[group])
        yield from no_group_skips_a_new_record(restart, group, topic, received.__contains__)
    in_backups = {entry for copy in scenario.copies for entry in copy.ledger.records}
    yield from a_backup_fills_the_gap(restart, in_backups - scenario.ledger.removed, served)
