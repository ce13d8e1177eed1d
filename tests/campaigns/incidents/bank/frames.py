"""Tell from their bytes what the bank's files still show. The inspector plays no part here.

A frame is *intact* if the damage has changed none of its bytes.
"""

import json
from collections import defaultdict
from pathlib import Path

from campaigns.incidents.application import Entry
from campaigns.incidents.bank.application import TOPICS, to_entry
from campaigns.incidents.bank.ledger import Commit
from campaigns.incidents.days import JOURNAL
from cursus.formats.record import decode


def read_logs(root: Path) -> dict[Path, bytes]:
    """Read the journal and the segments of the bank's topics."""
    paths = [path for topic in TOPICS for path in sorted(root.glob(f"{topic}/*.log"))]
    return {path: path.read_bytes() for path in (*paths, *root.glob(JOURNAL))}


def find_lost_after_compacted(before: dict[Path, bytes]) -> set[Entry]:
    """Return the records of closed segments that followed a compacted one, and have left no file.

    The removal of an emptied segment leaves the same (docs/spec/README.md, decision 97).
    """
    lost = {}
    for path in before.keys() - filter(Path.exists, before):
        partition, _, _ = path.name.partition("segment_")
        logs = sorted(path.parent.glob(f"{partition}segment_*.log"))
        earlier = [it for it in logs if it < path]
        if earlier and earlier != logs and not any(path.parent.glob(f"{path.stem}.*")):
            marker = Path(f"{earlier[-1]}.compacted-{earlier[-1].stat().st_size}")
            if marker.exists():
                lost[path] = before[path]
    return set(IntactFrames(lost, lost).offsets)


def find_absent_frames(other_logs, logs) -> dict[tuple[str, int], list[int]]:
    """Return the sizes of the frames in ``other_logs`` that each partition of ``logs`` lacks.

    Only the records and markers of the commits in the journal of ``logs`` count.
    """
    present = IntactFrames(logs, logs)
    sizes = defaultdict(list)
    for record, size in IntactFrames(other_logs, other_logs).sizes.items():
        name = (record.transactional_id.decode(), record.epoch)
        if name in present.in_journal and record not in present.sizes:
            sizes[record.topic.decode(), record.partition].append(size)
    return sizes


class IntactFrames:
    """The frames that are equal in two results of :func:`read_logs`."""

    def __init__(self, before: dict[Path, bytes], after: dict[Path, bytes]):
        #: The offset of each intact record.
        self.offsets = {}
        #: The size of the frame of each intact record and marker, in bytes.
        self.sizes = {}
        #: The IDs and epochs that have a commit marker, and those with a ``committed`` frame.
        self.marked, self.in_journal = set(), set()
        #: The IDs and epochs of the records and markers in each partition.
        self.names = defaultdict(set)
        for path, data in before.items():
            is_journal, start = path.name == JOURNAL, 0
            while length := int.from_bytes(data[start : start + 4]):
                end = start + 4 + length + 4 * is_journal
                if end <= len(data) and after.get(path, b"")[start:end] == data[start:end]:
                    add = self._add_state if is_journal else self._add_record
                    add(data[start + 4 : start + 4 + length])
                start = end

    def _add_state(self, payload):
        state = json.loads(payload)["transaction"]
        if state["state"] == "committed":
            self.in_journal.add((state["id"], state["epoch"]))

    def _add_record(self, body):
        record = decode(body)
        self.sizes[record] = 4 + len(body)
        name = (record.transactional_id.decode(), record.epoch)
        self.names[record.topic.decode(), record.partition].add(name)
        if record.is_control:
            self.marked.add(name)
        else:
            self.offsets[to_entry(record)] = record.offset

    def prove(self, commit: Commit) -> bool:
        return commit.name in self.marked or commit.name in self.in_journal
