"""Find the data losses that the bytes of a directory prove, independently of the product.

``invariants.py`` requires the verdict to report each of them. Each function implements one decision
of docs/spec/README.md, and yields the code and the path of the expected finding. It considers only
simple cases: intact logs of live topics that begin at offset 0 and were never compacted. So every
loss that it yields is certain, but it can miss losses.
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from campaigns.contradictions import encoding
from campaigns.contradictions.encoding import INTERNAL, JOURNAL, MANIFEST, Record
from campaigns.contradictions.mutations import logs
from campaigns.contradictions.scene import Files, Key, segment

Log = list[tuple[int, Record]]


@dataclass(frozen=True)
class Directory:
    """The contents of a log directory, decoded independently of the product."""

    files: Files

    @cached_property
    def topics(self) -> dict[str, dict[str, Any]]:
        """Declared topics that a start does not empty; the internal one left out."""
        try:
            declared = json.loads(self.files.get(MANIFEST) or b"")["topics"]
        except ValueError, KeyError, TypeError:
            return {}
        return {
            topic["name"]: topic
            for topic in declared
            if topic["name"] != INTERNAL and self._live(topic)
        }

    def _live(self, topic: dict[str, Any]) -> bool:
        marker = self.files.get(f"{topic['name']}/.cursus_lifecycle_epoch") or b"1"
        epoch = topic["lifecycle_epoch"]
        return bool(epoch == 1 or marker.strip() == str(epoch).encode())

    @cached_property
    def logs(self) -> dict[Key, tuple[int, Log]]:
        """Lowest base and records of the partitions of :attr:`topics`."""
        return {
            key: (bases[0], self._records(key, bases))
            for key, bases in logs(self.files).items()
            if key[0] in self.topics and key[1] < self.topics[key[0]]["partitions"]
        }

    def _records(self, key: Key, bases: list[int]) -> Log:
        found: Log = []
        for base in bases:
            found += encoding.records(self.files.get(segment(key, base)) or b"")
        return found

    def whole(self, key: Key) -> Log | None:
        """Return the records of a log, or ``None`` if any were ever removed from it.

        A log with gaps proves nothing, because a record can be gone while earlier ones remain.
        """
        base, found = self.logs.get(key, (1, []))
        if [offset for offset, _ in found] != list(range(len(found))):
            return None
        if max(logs(self.files).get(key, [0])) > len(found):
            return None  # the gap is before an empty segment
        compacted = any(f"partition_{key[1]}_" in path and ".compacted-" in path
                        and path.startswith(f"{key[0]}/") for path in self.files)  # fmt: skip
        return None if base or compacted else found

    @cached_property
    def transactions(self) -> dict[str, dict[str, Any]]:
        return encoding.transactions(self.files.get(JOURNAL) or b"")

    @cached_property
    def commits(self) -> dict[str, int]:
        """Highest epoch of a commit marker, by transactional id."""
        found: dict[str, int] = {}
        for _, log in self.logs.values():
            for _, item in log:
                if item.transaction[2] == b"commit":
                    name = item.transaction[0].decode()
                    found[name] = max(item.epoch, found.get(name, 0))
        return found

    @cached_property
    def group_logs(self) -> list[bytes]:
        paths = [path for path in self.files if path.startswith(f"{INTERNAL}/")]
        return [self.files[path] or b"" for path in paths if path.endswith(".log")]


Proof = Callable[[Directory], Iterator[tuple[str, str]]]


def lost_producers(found: Directory) -> Iterator[tuple[Key, str, tuple[int, int]]]:
    """Find producers whose checkpoint is ahead of the log, with their state in the log."""
    for key in found.logs:
        log, path = found.whole(key), f"{key[0]}/partition_{key[1]}.producers"
        try:
            entries = json.loads(found.files.get(path) or b"{}")
        except ValueError:
            continue
        highest: dict[str, tuple[int, int]] = {}
        for _, item in log or ():
            name = item.producer.decode()
            highest[name] = max((item.epoch, item.sequence), highest.get(name, (0, 0)))
        for name, entry in entries.items() if log is not None else ():
            if (entry["epoch"], entry["seq"]) > highest.get(name, (-1, 0)) and entry["seq"]:
                yield key, name, highest.get(name, (0, 0))


def producers_ahead(found: Directory) -> Iterator[tuple[str, str]]:
    """Find producer checkpoints that are ahead of their logs.

    Source: docs/spec/README.md, decision 42.
    """
    for key in sorted({key for key, _, _ in lost_producers(found)}):
        yield "producer_checkpoint_ahead_of_log", f"{key[0]}/partition_{key[1]}.producers"


def journal_lost(found: Directory) -> Iterator[tuple[str, str]]:
    """Find commit markers that the journal lacks or contradicts.

    Source: docs/spec/README.md, decision 41.
    """
    if JOURNAL not in found.files and found.commits:
        yield "journal_missing_with_markers", JOURNAL
    for name, epoch in found.commits.items():
        state = found.transactions.get(name)
        if state is None:
            continue
        if state["epoch"] < epoch:
            yield "transactional_id_epoch_behind_log", JOURNAL
        elif (state["epoch"], state["state"], state["expired"]) in {
            (epoch, "open", False),
            (epoch, "aborted", False),
        }:
            yield "txn_marker_decision_conflict", JOURNAL


def head_missing(found: Directory) -> Iterator[tuple[str, str]]:
    """Find logs whose first segments are missing.

    Source: docs/spec/README.md, decision 61.
    """
    for key, (base, _) in found.logs.items():
        topic = found.topics[key[0]]
        compacted = topic["policy"]["cleanup_policy"] == "compact" and topic["revision"] == 1
        if base and (topic["event_sourcing"] or compacted):
            yield "log_head_missing", key[0]


def aggregate_snapshots_ahead(found: Directory) -> Iterator[tuple[str, str]]:
    """Find aggregate snapshots that are ahead of their logs.

    Source: docs/spec/README.md, decision 62.
    """
    coming = {
        encoding.unstaged(item)[2].key
        for state in found.transactions.values()
        for item in state["messages"]
        if state["state"] == "committing"
    }
    for key, (_, log) in found.logs.items():
        if not found.topics[key[0]]["event_sourcing"]:
            continue
        versions: dict[bytes, int] = {}
        for _, item in log:
            versions[item.key] = max(item.version, versions.get(item.key, 0))
        path = f"{key[0]}/partition_{key[1]}/partition_{key[1]}_snapshots.dat"
        saved = encoding.aggregate_snapshots(found.files.get(path) or b"")
        if any(saved[name] > versions.get(name, 0) for name in saved.keys() - coming):
            yield "aggregate_snapshot_ahead_of_log", path


def committed_missing(found: Directory) -> Iterator[tuple[str, str]]:
    """Find committed transactions whose effects are missing.

    Source: docs/spec/README.md, decision 65.
    """
    for name, state in found.transactions.items():
        if state["state"] != "committed" or state["expired"]:
            continue
        missing = missing_records(found, name, state, found.whole)
        for text in missing:
            yield "committed_transaction_missing_in_log", text
        if missing_offsets(found, state):
            yield "committed_offset_behind_journal", JOURNAL


def missing_records(
    found: Directory, name: str, state: dict[str, Any], log_of: Callable[[Key], Log | None]
) -> list[str]:
    """Staged records and markers of a transaction that are not in their logs, in words."""
    missing, places = [], set()
    for item in state["messages"]:
        topic, partition, record = encoding.unstaged(item)
        log = log_of((topic, partition))
        if log is None:
            continue
        places.add((topic, partition))
        wanted = (name.encode(), record.producer, record.epoch, record.sequence)
        if not any(wanted == _identity(other) for _, other in log if not other.is_marker):
            missing.append(f"{topic}/{partition}: {record.payload!r} sequence {record.sequence}")
    for key in sorted(places):
        last = max(
            (o for o, r in log_of(key) or () if _of(r, name, state["epoch"], b"")), default=-1
        )
        decided = [o for o, r in log_of(key) or () if _of(r, name, state["epoch"], b"commit")]
        if not decided or max(decided) < last:
            missing.append(f"{key[0]}/{key[1]}: the commit marker of {name}")
    return missing


def _identity(item: Record) -> tuple[bytes, bytes, int, int]:
    return item.transaction[0], item.producer, item.epoch, item.sequence


def _of(item: Record, name: str, epoch: int, kind: bytes) -> bool:
    return (item.transaction[0], item.epoch, item.transaction[2]) == (name.encode(), epoch, kind)


def registration_missing(found: Directory) -> Iterator[tuple[str, str]]:
    """Find groups with offsets but no registration, which do not exist after a startup."""
    for types, epochs in groups(found).values():
        if epochs == {1} and types == {"offset_snapshot"}:
            yield "offsets_without_registration", INTERNAL


def groups(found: Directory) -> dict[str, tuple[set[str], set[int]]]:
    """Types and epochs of the records of each group."""
    known: dict[str, tuple[set[str], set[int]]] = {}
    for log in found.group_logs:
        for _, item in encoding.records(log):
            value = json.loads(item.payload)
            types, epochs = known.setdefault(value["group"], (set(), set()))
            types.add(value["type"])
            epochs.add(value["epoch"])
    return known


def missing_offsets(found: Directory, state: dict[str, Any]) -> list[str]:
    """Staged offsets above what their group, which was registered once, has committed."""
    once = {
        name
        for name, (types, epochs) in groups(found).items()
        if epochs == {1} and "group_registration" in types
    }
    known = encoding.committed(found.group_logs)
    return [
        f"{item['Group']} {item['Topic']}/{item['Partition']} at {item['Offset']}"
        for item in state["offsets"]
        if item["Group"] in once
        and known.get((item["Group"], item["Topic"], item["Partition"]), 0) < item["Offset"]
    ]


PROOFS: Final[tuple[Proof, ...]] = (
    producers_ahead,
    journal_lost,
    head_missing,
    aggregate_snapshots_ahead,
    committed_missing,
    registration_missing,
)


#: What is missing from a log, and may be part of a finding about that log.
IN_LOGS: Final = frozenset(
    {"producer_checkpoint_ahead_of_log", "committed_transaction_missing_in_log"}
)


def losses(files: Files) -> list[tuple[str, str]]:
    """Codes and paths of everything that is certainly lost."""
    found = Directory(files)
    return [item for proof in PROOFS for item in proof(found)]
