"""Decide whether an injected fault has left evidence in the files.

The advice campaign requires the verdict to name only the faults that left such a *trace*. The
decision uses the bytes and the ledger, and not the inspector.
"""

import json
import re
from collections import defaultdict

from campaigns.incidents.application import TOPICS
from campaigns.incidents.days import JOURNAL, OFFSETS
from campaigns.incidents.invariants import MANIFEST

_VALUE = rb"(rides|pay|leg|offers|clicks|drivers|tariffs|wages|trial)-\d+/v+"
_STAGED = rb'"Group":"billing",[^}]*"Partition":(\d+),"Offset":(\d+)'
_STATE_START = b'{"version"'
_COMMIT = rb'"offset_snapshot","group":"(\w+)","topic":"(\w+)"[^[]*\[([^]]*)\]'


def frames(data):
    """The start and the end of each frame of an intact log."""
    at = 0
    while data[at + 4 : at + 8] == b"CDM2":
        start, at = at, at + 4 + int.from_bytes(data[at : at + 4])
        yield start, at


def frames_by_value(files):
    """The frame of each record in intact logs."""
    found = {}
    for name, (data, _) in files.items():
        for start, end in frames(data) if name.endswith(".log") else ():
            if value := re.search(_VALUE, data[start:end]):
                found[value[0].decode()] = data[start:end]
    return found


def end_of_frame(data, position):
    """The end of the frame in which the bytes before ``position`` end."""
    return next((end for _, end in frames(data) if end >= position), len(data))


def _cut_torn_header(journal):
    """A kill can leave so little of a frame that it would pass for the end of the one before."""
    start = journal.rfind(_STATE_START)
    end = start + int.from_bytes(journal[start - 4 : start]) + 4
    return (
        journal[:end] if start >= 4 and 0 < len(journal) - end < 4 + len(_STATE_START) else journal
    )


class Traces:
    def __init__(self, files, ledger):
        self.files, self.ledger = {name: data for name, (data, _) in files.items()}, ledger
        self.journal = self.files.get(JOURNAL, b"")
        self.snapshots = b"".join(data for name, data in self.files.items() if "snapshots" in name)
        #: The JSON of each state in the journal that has no zeros.
        whole = _cut_torn_header(self.journal)
        states = (text[:-8] for text in (whole + bytes(4)).split(_STATE_START)[1:])
        self.states = [text for text in states if b"\0" not in text and text.endswith(b"}}")]
        self.committed = [text for text in self.states if b'"state":"committed"' in text]
        self.positions = defaultdict(int)
        for group, topic, items in re.findall(_COMMIT, self.log(OFFSETS)):
            for partition, offset in re.findall(rb'"partition":(\d+),"offset":(\d+)', items):
                key = (group.decode(), topic.decode(), int(partition))
                self.positions[key] = int(offset)  # the last one, because a truncation resets it

    def log(self, start):
        names = (name for name in self.files if name.startswith(start) and name.endswith(".log"))
        return b"".join(self.files[name] for name in sorted(names))

    def declares(self, topic):
        return f'"{topic}"'.encode() in self.files.get(MANIFEST, b"")

    def declares_partition(self, topic, partition):
        """An older manifest can be from before the topic has grown."""
        if not self.has_manifest():
            return self.declares(topic)
        topics = json.loads(self.files[MANIFEST])["topics"]
        return any(it["name"] == topic and partition < it["partitions"] for it in topics)

    def has_manifest(self):
        """Is it there, without zeros, and without a changed name of a setting?"""
        data = self.files.get(MANIFEST, b"\0")
        return b"\0" not in data and data.count(b"auth_policy") == data.count(b"cleanup_policy")

    def unfinished(self):
        """Is the last commit decided, but not finished?"""
        return bool(self.states) and b'"state":"committing"' in self.states[-1]

    def is_due(self, entry):
        return self.unfinished() and entry.value.encode() in self.states[-1]

    def absent(self):
        """The records of the ledger that no log has."""
        logs = {topic: self.log(f"{topic}/") for topic in TOPICS}
        return [it for it in self.ledger.records if it.value.encode() not in logs[it.topic]]

    def find_lost(self):
        """Return the absent records, except for those that a start writes from the journal."""
        return {entry for entry in self.absent() if not self.is_due(entry)}

    def find_forgotten_reads(self):
        """Return each group with each processed record that it would get again after a start."""
        staged = re.findall(_STAGED, self.states[-1]) if self.unfinished() else ()
        positions = self.positions | {("billing", "rides", int(at)): int(end) for at, end in staged}
        return {
            (group, entry)
            for group, entry in self.ledger.processed
            if self.ledger.records.get(entry, -1) >= positions[group, *entry[:2]]
        }

    def shows_loss(self, topic, partition=None):
        """Does another file mention a record that the log does not have?"""
        return bool(self.mentioned(topic, partition))

    def mentioned(self, topic, partition=None):
        """The records that the log does not have, and another file mentions."""
        absent = (
            it for it in self.absent() if it.topic == topic and partition in {None, it.partition}
        )
        return {entry for entry in absent if self._mentioned(entry, self.ledger.records[entry])}

    def _mentioned(self, entry, offset):
        stem = f"{entry.topic}/partition_{entry.partition}"
        if not any(name.startswith(stem) for name in self.files):
            return self.declares_partition(entry.topic, entry.partition)
        ends = [int(self.files.get(f"{stem}.hwm") or 0)]
        ends += [end for key, end in self.positions.items() if key[1:] == entry[:2]]
        if entry.topic == "rides":
            ends += [end for number, end in self._billed() if number == entry.partition]
        version, state = self.ledger.snapshots.get(entry.key, (0, ""))
        return (
            offset < max(ends)
            or any(entry.value.encode() in text for text in self.committed)
            or (0 < entry.version <= version and state.encode() in self.snapshots)
        )

    def _billed(self):
        found = re.findall(_STAGED, b"".join(self.committed))
        return [(int(partition), int(offset)) for partition, offset in found]

    def offsets_behind_journal(self):
        """If the log of the group is gone, that loss explains the difference, whatever its age."""
        behind = any(self.positions["billing", "rides", at] < end for at, end in self._billed())
        return behind and b'"group":"billing"' in self.log(OFFSETS)

    def journal_behind_logs(self):
        """Is the newest payment in a log later than every payment in the journal?"""
        newest = [
            max(map(int, re.findall(rb"pay-(\d+)/", data)), default=0)
            for data in (self.journal, self.log("payments/"))
        ]
        return newest[0] < newest[1]

    def disagree(self):
        """A folder that is gone has no age, and its loss explains all that others say of it."""
        has_old_offsets = self.offsets_behind_journal() and not self._has_zeroed_commits()
        behind = has_old_offsets or self.journal_behind_logs()
        present = {name.partition("/")[0] for name in self.files}.intersection(TOPICS)
        return behind or any(map(self.shows_loss, present))

    def _has_zeroed_commits(self):
        """Zeros after the last commit of a log can have been the commits that the journal has."""
        logs = (it for name, it in self.files.items() if re.fullmatch(rf"{OFFSETS}/.*\.log", name))
        tails = (data[max((end for _, end in frames(data)), default=0) :] for data in logs)
        return any(tail and not any(tail) for tail in tails)

    def misses_segment(self, log):
        """Only the start record shows the loss of a first segment with its index."""
        stem, _, base = log.removesuffix(".log").partition("_segment_")
        topic, _, partition = stem.partition("/partition_")
        others = [name for name in self.files if name.startswith(f"{stem}_segment_")]
        if not others or any(base in name for name in others):
            return True
        earlier = [name for name in others if name < log]
        if len(earlier) == len(others):
            hwm = int(self.files.get(f"{stem}.hwm") or 0)
            return hwm > int(base) or self.shows_loss(topic, int(partition))
        return bool(earlier) or topic in {"trips", OFFSETS} or f"{stem}.start" in self.files
