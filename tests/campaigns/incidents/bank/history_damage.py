"""The faults that mix one history of the bank's store with another."""

import shutil
from contextlib import suppress
from pathlib import Path

from campaigns.incidents import traces
from campaigns.incidents.bank.application import TOPICS
from campaigns.incidents.bank.damage import TOPIC_WEIGHTS, Damage, copy_directory
from campaigns.incidents.bank.frames import IntactFrames, find_absent_frames, read_logs
from campaigns.incidents.days import JOURNAL
from cursus.catalogue.findings import FormatError
from cursus.formats.record import decode

#: The topics that transactions write to.
TRANSACTIONAL_TOPICS = ("postings", "receipts")


class HistoryDamage(Damage):
    """Nearly always hits a topic with transactions, and mostly the ``favourite`` one."""

    def __init__(self, logs, rng, favourite):
        super().__init__(logs, rng)
        self.weights = TOPIC_WEIGHTS | {"postings": 100, "receipts": 30, favourite: 200}

    def put_back_journal(self, source: Path):
        shutil.copy(source / JOURNAL, self.logs / JOURNAL)
        self.kinds.add("put_back_journal")
        self.story.append(f"put back the journal of {source.name}")

    def put_back_topic(self, topic, backup: Path):
        """The logs, indexes and checkpoints agree with each other, so no hole shows the loss."""
        logs = read_logs(self.logs)
        shutil.rmtree(self.logs / topic)
        copy_directory(backup / topic, self.logs / topic)
        kept = IntactFrames(logs, read_logs(self.logs)).offsets
        self.without_hole |= IntactFrames(logs, logs).offsets.keys() - kept.keys()
        self.kinds.add("put_back_topic")
        self.story.append(f"put back {topic} of {backup.name}")

    def damage_one_log(self):
        fault = self.rng.choice([self.zero_sectors, self.lose_tail, self.lose_segment])
        self.kinds.add(fault.__name__)
        fault()

    def lose_marker(self) -> bool:
        """Cut an active segment at a commit marker, if one has any. The commit's records stay."""
        markers = [
            (path, start)
            for topic in TRANSACTIONAL_TOPICS
            for number in range(TOPICS[topic]["partitions"])
            for path in self._list_segments(topic, number)[-1:]
            for start, _, record in _list_decodable_frames(path.read_bytes())[-12:]
            if record.is_control
        ]
        if not markers:
            return False
        path, start = self.rng.choice(markers)
        self._cut(path, start + self.rng.choice([0, 20]))
        self.kinds.add("lose_marker")
        self.topics.add(path.parent.name)
        return True

    def remove_checkpoints(self):
        """Without this proof of a lost end, the broker reuses the offsets, as 0.9.0 always did."""
        for topic in self.topics.intersection(TRANSACTIONAL_TOPICS):
            for path in self.logs.glob(f"{topic}/*.hwm"):
                path.unlink()
        self.story.append("removed their checkpoints")

    def make_fitting_hole(self, other_logs) -> bool:
        """Destroy as many frames of a log as the journal's commits have in ``other_logs``.

        Return whether a log has that many frames in one segment.
        """
        absent = find_absent_frames(other_logs, read_logs(self.logs))
        holes = [it for key in sorted(absent) for it in self._list_holes(key, absent[key])]
        if not holes:
            return False
        best = max(rank for rank, *_ in holes)
        (is_plain, has_same_size), path, start, stop = self.rng.choice(
            [hole for hole in holes if hole[0] == best]
        )
        if stop - start == path.stat().st_size:
            self._remove(path)
        else:
            self._zero_bytes(path, start, stop)
        self.kinds.add("make_fitting_hole")
        self.topics.add(path.parent.name)
        case = "holes that fit another life or history: in offsets"
        self.cases.append(case + " and bytes" * has_same_size + ", among plain records" * is_plain)
        return True

    def _list_segments(self, topic, number):
        return sorted(self.logs.glob(f"{topic}/partition_{number}_segment_*.log"))

    def _list_holes(self, partition, sizes):
        """Yield each series of ``len(sizes)`` frames, with a rank for how well it deceives."""
        for path in self._list_segments(*partition):
            data = path.read_bytes()
            frames = _list_decodable_frames(data)
            for first in range(len(frames) - len(sizes) + 1):
                series = frames[first : first + len(sizes)]
                start, stop = series[0][0], series[-1][1]
                is_plain = not any(record.transactional_id for *_, record in series)
                yield (is_plain, stop - start == sum(sizes)), path, start, stop


def _list_decodable_frames(data):
    """Return the start, the stop and the record of each frame before any damage."""
    frames = []
    with suppress(FormatError):
        for start, stop in traces.frames(data):
            frames.append((start, stop, decode(data[start + 4 : stop])))
    return frames
