"""An independent parser of log directories, which the SQL tests use as a reference.

:class:`Directory` reads the files, and :mod:`reference_queries` computes query results from it. The
code is written from docs/spec and from the definitions in fixtures/questions. It imports nothing
from the product, so that a bug in a codec, the replay or the loader cannot affect both sides of a
comparison.
"""

import hashlib
import json
import os
import re
import stat
import zlib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

INTERNAL = "__consumer_offsets"
JOURNAL = "__transaction_state.journal"
MAX_RECORD = 64 << 20
Rows = list[list[Any]]


@dataclass(frozen=True)
class Record:
    """A record of a segment, and whether a reader gets it."""

    position: int
    length: int
    offset: int
    producer: bytes
    sequence: int
    epoch: int
    payload: bytes
    key: bytes
    transaction: bytes
    marker: bytes
    control: bytes
    raw: bytes
    topic: bytes
    partition: int
    reachable: bool = True


def decode(body: bytes) -> dict[str, Any] | None:
    """Fields of a record (docs/spec/segments.md, section 4); ``None`` if it does not decode."""
    at = 4

    def number(size: int) -> int:
        nonlocal at
        at += size
        if at > len(body):
            raise ValueError
        return int.from_bytes(body[at - size : at], "big")

    def text(width: int = 2) -> bytes:
        nonlocal at
        size = number(width)
        at += size
        if at > len(body):
            raise ValueError
        return body[at - size : at]

    if body[:4] != b"CDM2":
        return None
    try:
        found: dict[str, Any] = {"topic": text(), "partition": number(4)}
        if found["partition"] > 2**31 - 1:
            return None
        found |= {"offset": number(8), "producer": text(), "sequence": number(8)}
        found["epoch"] = number(8)
        if found["epoch"] > 2**63 - 1:
            return None
        found["payload"] = text(4)
        text(), number(4), number(8), text()
        found |= {"key": text(), "transaction": text()}
        text()
        found |= {"marker": text(), "control": text()}
        number(2), number(8), text(), text()
    except ValueError:
        return None
    return found if at == len(body) else None


@dataclass
class Segment:
    """A segment file. ``damage``: index of the next record, and the last offset before."""

    path: str
    topic: str
    partition: int
    base: int
    deleted: bool
    data: bytes
    gaps: bool = False
    records: list[Record] = field(default_factory=list)
    damage: list[int] = field(default_factory=list)
    repeats_after_damage: bool = False

    def read(self) -> None:
        """Decode every record, and judge which of them a reader gets."""
        data, at, error, last = self.data, 0, False, None
        resumed = True
        while at < len(data):
            size = int.from_bytes(data[at : at + 4], "big")
            whole = at + 4 <= len(data) and 0 < size <= MAX_RECORD and at + 4 + size <= len(data)
            fields = decode(data[at + 4 : at + 4 + size]) if whole else None
            # Anywhere after damage, a frame that names another partition counts as damage too.
            if fields is not None and self.damage:
                ours = (fields["topic"].decode("latin-1"), fields["partition"])
                older = not resumed and last is not None and fields["offset"] <= last
                self.repeats_after_damage |= older and ours == (self.topic, self.partition)
                if older or ours != (self.topic, self.partition):
                    fields = None
            if fields is None:
                if resumed:
                    self.damage.append(len(self.records))
                resumed, error = False, True
                following = data.find(b"CDM2", at + 5)
                if following < 0:
                    break
                at = following - 4
                continue
            resumed = True
            offset = fields["offset"]
            if not self.gaps:
                error |= offset != (self.base if last is None else last + 1)
            elif last is not None:
                error |= offset <= last
            raw = data[at + 4 : at + 4 + size]
            self.records.append(Record(at, 4 + size, raw=raw, reachable=not error, **fields))
            last = offset
            at += 4 + size


def parse_time(text: str) -> tuple[int, int] | None:
    """Seconds and nanoseconds of an RFC 3339 time."""
    found = re.fullmatch(
        r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?(?:Z|([+-])(\d\d):(\d\d))", text
    )
    if found is None:
        return None
    when = datetime.fromisoformat(found[1]) - datetime(1, 1, 1)
    if found[3]:
        zone = timedelta(hours=int(found[4]), minutes=int(found[5]))
        when += -zone if found[3] == "+" else zone
    return when.days * 86_400 + when.seconds, int((found[2] or "0")[:9].ljust(9, "0"))


def format_time(when: tuple[int, int] | None) -> str | None:
    """A time with nine digits of fraction."""
    if when is None:
        return None
    whole = datetime(1, 1, 1) + timedelta(seconds=when[0])
    return f"{whole.isoformat()}.{when[1]:09d}Z"


def number(value: int | None) -> int | str | None:
    """A number as SQLite returns it."""
    return value if value is None or value < 2**63 else f"{value:020d}"


@dataclass(frozen=True)
class Entry:
    """A record of consumer metadata. ``offsets``: (partition, offset), ascending."""

    path: str
    record: Record
    log: int
    kind: str
    group: str
    topic: str
    epoch: int
    revision: int
    count: int
    offsets: tuple[tuple[int, int], ...]
    initial: tuple[tuple[str, int, tuple[tuple[int, int], ...]], ...]
    when: tuple[int, int]

    @property
    def content(self) -> tuple[object, ...]:
        """Everything but the timestamp."""
        return (
            self.kind,
            self.group,
            self.topic,
            self.epoch,
            self.revision,
            self.count,
            self.offsets,
            self.initial,
        )


def _pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise ValueError("a name twice")
    return found


def _typed(value: dict[str, Any], wanted: dict[str, type]) -> dict[str, Any]:
    """Known members of the right type; absent ones and ``null`` as zero. Raises ValueError."""
    if value.keys() - wanted.keys():
        raise ValueError("unknown field")
    found = {}
    for name, kind in wanted.items():
        item = value.get(name)
        if item is None:
            item = kind()
        if type(item) is not kind:
            raise ValueError("wrong type")
        if kind is int and not (-(2**63) <= item < 2**63 or (name in _UNSIGNED and item < 2**64)):
            raise ValueError("out of range")
        if name in _UNSIGNED and item < 0:
            raise ValueError("negative")
        found[name] = item
    return found


_UNSIGNED = {"epoch", "revision", "offset"}
_ITEM = {"partition": int, "offset": int}
_SNAPSHOT = {"topic": str, "revision": int, "offsets": list}
_RECORD = {
    **{"version": int, "type": str, "group": str, "topic": str, "partition_count": int},
    **{"epoch": int, "revision": int, "offsets": list, "initial_offsets": list, "timestamp": str},
}


def _items(found: list[Any], bound: int | None) -> tuple[tuple[int, int], ...]:
    items = sorted(
        (item["partition"], item["offset"]) for item in (_typed(x or {}, _ITEM) for x in found)
    )
    numbers = [partition for partition, _ in items]
    if len(set(numbers)) < len(numbers) or any(
        at < 0 or (bound is not None and at >= bound) for at in numbers
    ):
        raise ValueError("partition")
    return tuple(items)


def matches(pattern: str, topic: str) -> bool:
    """docs/spec/consumer-metadata.md, section 4."""
    if pattern == topic:
        return True
    if not {"*", "?"} & set(pattern):
        return False
    parts = {"*": "[^\n]*", "?": "[^\n]"}
    return bool(re.fullmatch("".join(parts.get(c, re.escape(c)) for c in pattern), topic))


def metadata(path: str, partition: int, record: Record) -> Entry | None:
    """An accepted record (docs/spec/consumer-metadata.md, sections 2.3 and 3), or ``None``."""
    try:
        raw = json.loads(record.payload.decode("utf-8"), object_pairs_hook=_pairs)
        value = _typed(raw, _RECORD)
        kind, group, topic = value["type"], value["group"], value["topic"]
        if raw.get("version") != 1 or not group or not value["epoch"]:
            return None
        count, revision = value["partition_count"], value["revision"]
        initial: list[tuple[str, int, tuple[tuple[int, int], ...]]] = []
        offsets: tuple[tuple[int, int], ...] = ()
        if kind == "group_registration":
            if not topic or count <= 0 or revision or value["offsets"]:
                return None
            for each in (_typed(x or {}, _SNAPSHOT) for x in value["initial_offsets"]):
                if not each["topic"] or not matches(topic, each["topic"]):
                    return None
                held = _items(each["offsets"], count)
                initial.append((each["topic"], each["revision"], held))
            if len({name for name, _, _ in initial}) < len(initial):
                return None
        elif kind == "offset_snapshot":
            offsets = _items(value["offsets"], None)
            if not (topic and revision and offsets) or count or value["initial_offsets"]:
                return None
        elif kind == "group_tombstone":
            if count or revision or value["offsets"] or value["initial_offsets"]:
                return None
        else:
            return None
        when = parse_time(value["timestamp"]) if value["timestamp"] else (0, 0)
    except ValueError, AttributeError, TypeError, RecursionError:
        return None
    if when is None:
        return None
    name, hashed = ("offset", f"{group}\0{topic}") if offsets else ("group", group)
    key = f"cursus.consumer.{name}.v1.{hashlib.sha256(hashed.encode()).hexdigest()}"
    if record.key != key.encode():
        return None
    kept = (group, topic, value["epoch"], revision, count, offsets, tuple(sorted(initial)))
    return Entry(path, record, partition, kind, *kept, when)


@dataclass(frozen=True)
class Frame:
    """A journal frame of version 1."""

    position: int
    after_damage: bool
    state: dict[str, Any]


def frames(data: bytes) -> Iterator[Frame]:
    """Complete frames with the right checksum; reading continues after a damaged part."""
    at, damaged = 0, False
    while at + 8 < len(data):
        size = int.from_bytes(data[at : at + 4], "big")
        payload = data[at + 4 : at + 4 + size]
        check = data[at + 4 + size : at + 8 + size]
        if 0 < size <= 32 << 20 and check == zlib.crc32(payload).to_bytes(4, "big"):
            state = _state(payload)
            if state is not None:
                yield Frame(at, damaged, state)
                at += 8 + size
                continue
        damaged = True
        following = data.find(b'{"version":', at + 5)
        if following < 0:
            return
        at = following - 4


def _state(payload: bytes) -> dict[str, Any] | None:
    try:
        value = json.loads(payload)
        if value["version"] != 1:
            return None
        state: dict[str, Any] = value["transaction"]
        return {"messages": [], "offsets": [], "expired": False, "revision": 0} | state
    except ValueError, KeyError, TypeError:
        return None


@dataclass
class Group:
    """What a replay leaves of an existing group, by topic."""

    entry: Entry
    offsets: dict[str, dict[int, int]]
    revisions: dict[str, int]
    when: dict[str, tuple[int, int]] = field(default_factory=dict)


#: The members of a manifest, and their values as text (docs/spec/manifest.md, section 2).
_MANIFEST_VALUES = {
    "version": "3",
    "name": r"[A-Za-z0-9._=-]+",
    "cleanup_policy": "(delete|compact|,)*",
    "partitioner": "|hash_key|round_robin",
    "auth_policy": "|open|deny_write|deny_read|acl",
    **dict.fromkeys(("revision", "lifecycle_epoch", "partitions"), r"[1-9]\d*"),
    **dict.fromkeys(("replication_factor", "min_in_sync_replicas"), r"[1-9]\d*"),
    **dict.fromkeys(("retention_hours", "retention_bytes"), r"\d+"),
    **dict.fromkeys(("idempotent", "event_sourcing"), "true|false"),
    **dict.fromkeys(("topics", "policy", "read_acl", "write_acl"), ".*"),
}


def _check_manifest_object(members: dict[str, Any]) -> dict[str, Any]:
    for name, value in members.items():
        if not re.fullmatch(_MANIFEST_VALUES[name], str(value).lower()):
            raise ValueError(name)
    return members


class Directory:
    """A log directory, read as a whole."""

    def __init__(self, log_dir: Path) -> None:
        self.log_dir = log_dir
        self.segments: list[Segment] = []
        self.compacted: set[tuple[str, int]] = set()
        self.topics: list[str] = []
        for name in sorted(os.listdir(log_dir)):
            folder = log_dir / name
            valid = re.fullmatch(r"[A-Za-z0-9._=-]{1,249}", name) and name not in {
                ".",
                "..",
                "raft",
            }
            if valid and folder.is_dir() and not folder.is_symlink():
                self.topics.append(name)
                self._folder(name, os.listdir(folder))

    def _folder(self, topic: str, names: list[str]) -> None:
        for name in sorted(names):
            if found := re.fullmatch(r"partition_(\d+)_segment_\d+\.log\.compacted-.*", name):
                self.compacted.add((topic, int(found[1])))
            found = re.fullmatch(
                r"partition_(0|[1-9]\d*)_segment_(\d{20})\.log(\.deleted)?", name, re.ASCII
            )
            path = self.log_dir / topic / name
            if found is None or not stat.S_ISREG(path.lstat().st_mode):
                continue
            key = (topic, int(found[1]), int(found[2]), bool(found[3]))
            self.segments.append(Segment(f"{topic}/{name}", *key, path.read_bytes()))
        for log in self.logs(topic).values():
            for each in log[:-1]:
                marker = self.log_dir / f"{each.path}.compacted-{len(each.data)}"
                if marker.is_file() and marker.read_bytes() == b"cursus-compaction-v1\n":
                    each.gaps = True
        for each in self.segments:
            if each.topic == topic:
                each.read()

    def logs(self, topic: str | None = None) -> dict[tuple[str, int], list[Segment]]:
        """Live segments of each partition, by base offset."""
        found: dict[tuple[str, int], list[Segment]] = defaultdict(list)
        for each in sorted(self.segments, key=lambda item: item.base):
            if not each.deleted and topic in {None, each.topic}:
                found[each.topic, each.partition].append(each)
        return found

    def read(self, path: str) -> bytes | None:
        full = self.log_dir / path
        regular = os.path.lexists(full) and stat.S_ISREG(full.lstat().st_mode)
        return full.read_bytes() if regular else None

    def number(self, path: str) -> int:
        text = (self.read(path) or b"").decode("latin-1").strip()
        return int(text) if re.fullmatch(r"[0-9]{1,20}", text) and int(text) < 2**64 else 0

    @cached_property
    def declared(self) -> dict[str, dict[str, Any]] | None:
        """Topics of the manifest; ``None`` if it exists and cannot be decoded."""
        path = self.log_dir / "__topic_metadata.json"
        if not os.path.lexists(path):
            return {}
        try:
            manifest = json.loads(path.read_bytes(), object_hook=_check_manifest_object)
            return {item["name"]: item for item in manifest["topics"]}
        except ValueError, KeyError, TypeError, OSError:
            return None

    @cached_property
    def entries(self) -> list[Entry]:
        """Accepted consumer metadata in live files, in the order of a replay."""
        found = []
        for (_, partition), log in sorted(self.logs(INTERNAL).items()):
            for each in log:
                for record in each.records:
                    if entry := metadata(each.path, partition, record):
                        found.append(entry)
        return found

    @cached_property
    def journal(self) -> list[Frame]:
        return list(frames(self.read(JOURNAL) or b""))

    @cached_property
    def last_frames(self) -> dict[str, Frame]:
        return {frame.state["id"]: frame for frame in self.journal}


class Replay:
    """docs/spec/consumer-metadata.md, section 5; goes on after a record that is rejected."""

    def __init__(self, directory: Directory) -> None:
        self.decided: dict[int, tuple[str, str | None]] = {}
        self.lifecycle: dict[str, Entry] = {}
        held: dict[tuple[str, str, int, int], Entry] = {}
        last: dict[int, int] = {}
        known = {id(entry.record): entry for entry in directory.entries}
        for (_, partition), log in sorted(directory.logs(INTERNAL).items()):
            for record in (record for each in log for record in each.records):
                entry = known.get(id(record))
                if record.offset <= last.get(partition, -1):
                    self._decide(entry, "rejected", "record_offset_not_increasing")
                    continue
                last[partition] = record.offset
                if entry is not None and entry.kind == "offset_snapshot":
                    self._snapshot(held, entry)
                elif entry is not None:
                    self._apply_lifecycle(entry)
        self.groups = {
            name: Group(
                entry,
                {topic: dict(offsets) for topic, _, offsets in entry.initial},
                {topic: revision for topic, revision, _ in entry.initial},
            )
            for name, entry in self.lifecycle.items()
            if entry.kind == "group_registration"
        }
        current: dict[tuple[str, str], Entry] = {}
        for _, entry in sorted(held.items(), key=lambda item: _in_order(item[0])):
            if self._apply(entry):
                before = current.get((entry.group, entry.topic))
                self._decide(before, "snapshot_superseded")
                current[entry.group, entry.topic] = entry
                self._decide(entry, "snapshot_current")

    def _decide(self, entry: Entry | None, what: str, code: str | None = None) -> bool:
        if entry is not None:
            self.decided[id(entry)] = (what, code)
        return False

    def _apply_lifecycle(self, entry: Entry) -> None:
        held = self.lifecycle.get(entry.group)
        if held is None or entry.epoch > held.epoch:
            self.lifecycle[entry.group] = entry
        elif entry.epoch == held.epoch and entry.content != held.content:
            self._decide(entry, "rejected", "lifecycle_conflict")

    def _snapshot(self, held: dict[tuple[str, str, int, int], Entry], entry: Entry) -> None:
        key = (entry.group, entry.topic, entry.epoch, entry.revision)
        first = held.setdefault(key, entry)
        if first.content != entry.content:
            self._decide(entry, "rejected", "offset_snapshot_conflict")
        elif first is not entry:
            self._decide(entry, "snapshot_duplicate")

    def _apply(self, entry: Entry) -> bool:
        group = self.groups.get(entry.group)
        if group is None:
            gone = entry.group in self.lifecycle
            return self._decide(entry, f"snapshot_{'fenced_deleted' if gone else 'no_lifecycle'}")
        if entry.epoch != group.entry.epoch:
            return self._decide(entry, "snapshot_fenced_epoch")
        if not matches(group.entry.topic, entry.topic):
            return self._decide(entry, "rejected", "snapshot_topic_mismatch")
        now, new = group.offsets.get(entry.topic, {}), dict(entry.offsets)
        revision = group.revisions.get(entry.topic, 0)
        if entry.revision < revision:
            return self._decide(entry, "snapshot_stale_revision")
        if max(new) >= group.entry.count:
            return self._decide(entry, "rejected", "snapshot_partition_out_of_range")
        if entry.revision == revision:
            if new == now:
                return self._decide(entry, "snapshot_equals_initial")
            return self._decide(entry, "rejected", "initial_offset_revision_conflict")
        for partition in sorted(now):
            if partition not in new:
                return self._decide(entry, "rejected", "snapshot_dropped_partition")
            if new[partition] < now[partition]:
                return self._decide(entry, "rejected", "snapshot_offset_regression")
        group.offsets[entry.topic], group.revisions[entry.topic] = new, entry.revision
        group.when[entry.topic] = entry.when
        return True


def _in_order(key: tuple[str, str, int, int]) -> tuple[bytes, bytes, int, int]:
    group, topic, epoch, revision = key
    return group.encode(), topic.encode(), epoch, revision
