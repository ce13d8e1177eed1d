"""Generate a small valid log directory from a seed, which ``mutations.py`` then mutates.

A :class:`Scene` is one history of topics, records, groups, transactions and checkpoints, so all its
files agree. Each part has its own random generator. Omitting one part to shrink a failure therefore
does not change the others.
"""

import hashlib
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from random import Random
from typing import Any, Final

from campaigns.contradictions import encoding
from campaigns.contradictions.encoding import INTERNAL, JOURNAL, MANIFEST, Record

Key = tuple[str, int]
#: Path to content, or to ``None`` for a directory.
Files = dict[str, bytes | None]
Offsets = list[dict[str, int]]

INDEX_BYTES: Final = 256
INDEX_INTERVAL: Final = 128
WHEN: Final = "2026-09-01T10:00:00Z"
LONG_AGO: Final = "2026-08-20T10:00:00Z"


def segment(key: Key, base: int, ending: str = ".log") -> str:
    return f"{key[0]}/partition_{key[1]}_segment_{base:020d}{ending}"


@dataclass(slots=True)
class Scene:
    """The history generated so far. ``bases`` has the base offsets of additional segments.

    ``retained`` has the log start offsets after retention, and ``compacted`` the offsets that
    compaction has removed. ``states`` lists every state in the journal, in order.
    """

    topics: dict[str, dict[str, Any]] = field(default_factory=dict)
    logs: dict[Key, list[Record]] = field(default_factory=dict)
    retained: dict[Key, int] = field(default_factory=dict)
    compacted: dict[Key, set[int]] = field(default_factory=dict)
    bases: dict[Key, list[int]] = field(default_factory=dict)
    states: list[dict[str, Any]] = field(default_factory=list)
    groups: dict[str, tuple[str, int, dict[int, int]]] = field(default_factory=dict)
    versions: dict[tuple[str, int, bytes], int] = field(default_factory=dict)
    snapshots: dict[Key, dict[bytes, int]] = field(default_factory=dict)

    def create(self, name: str, partitions: int, **more: Any) -> None:
        self.topics[name] = {"name": name, "partitions": partitions, **more}
        for partition in range(partitions):
            self.logs[name, partition] = []

    def end(self, key: Key) -> int:
        return len(self.logs[key])

    def event(self, key: Key, name: bytes) -> tuple[bytes, int, int, bytes]:
        """Create the next event of an aggregate, and advance the aggregate's version."""
        version = self.versions.get((*key, name), 0) + 1
        self.versions[*key, name] = version
        return b"changed", 1, version, b""

    def group(self, kind: str, name: str, epoch: int, **more: Any) -> None:
        item = encoding.group_record(kind, name, epoch, **more)
        self.logs[INTERNAL, encoding.fnv1a(item.key) % 4].append(item)

    def commit(self, name: str, offsets: dict[int, int]) -> None:
        """Commit offsets of a group in its topic; none goes back."""
        topic, revision, known = self.groups[name]
        for partition, offset in offsets.items():
            known[partition] = max(offset, known.get(partition, 0))
        items: Offsets = [{"partition": p, "offset": known[p]} for p in sorted(known)]
        self.groups[name] = (topic, revision + 1, known)
        self.group("offset_snapshot", name, 1, topic=topic, revision=revision + 1, offsets=items)


def compose(seed: str, without: Iterable[str] = ()) -> Scene:
    """Generate a history. ``without`` names the :data:`PARTS` to omit."""
    scene = Scene()
    scene.create(INTERNAL, 4, cleanup="compact")
    for name, play in PARTS.items():
        if name not in without:
            play(scene, Random(f"{seed}/{name}"))
    return scene


def _topics(scene: Scene, rng: Random) -> None:
    scene.create("orders", rng.choice([1, 1, 2]), idempotent=rng.random() < 0.6)
    if rng.random() < 0.35:
        topic_epoch = rng.choice([1, 2])
        scene.create("plain", 1, lifecycle_epoch=topic_epoch, revision=topic_epoch)
    if rng.random() < 0.3:
        scene.create("carts", 1, event_sourcing=True)
    elif rng.random() < 0.3:
        scene.create("stock", 1, cleanup="compact")


def _records(scene: Scene, rng: Random) -> None:
    """Producers and keys; an event-sourcing topic gets events."""
    for key, log in scene.logs.items():
        if key[0] == INTERNAL:
            continue
        last = {b"p": (0, 0), b"q": (0, 0)}
        for number in range(rng.choice([0, 1, 3, 6])):
            item = Record(b"%d" % number, rng.choice([b"", b"k", b"l"]))
            if scene.topics[key[0]].get("event_sourcing"):
                name = rng.choice([b"k", b"l"])
                item = replace(item, key=name, event=scene.event(key, name))
            elif rng.random() < 0.6:
                name = rng.choice([b"p", b"q"])
                epoch, sequence = last[name]
                if sequence and rng.random() < 0.15:
                    epoch, sequence = epoch + 1, 0
                last[name] = (epoch, sequence + 1)
                item = replace(item, producer=name, epoch=epoch, sequence=sequence + 1)
            log.append(item)


def _groups(scene: Scene, rng: Random) -> None:
    for name in ("g", "h")[: rng.choice([0, 1, 1, 2])]:
        topic = rng.choice([topic for topic in scene.topics if topic != INTERNAL] or [""])
        if not topic:
            return
        count = scene.topics[topic]["partitions"]
        scene.groups[name] = (topic, 0, {})
        scene.group("group_registration", name, 1, topic=topic, partition_count=count)
        for _ in range(rng.choice([0, 1, 2])):
            partition = rng.randrange(count)
            scene.commit(name, {partition: rng.randint(0, scene.end((topic, partition)))})


def _transactions(scene: Scene, rng: Random) -> None:
    for name in ("a", "b", "c")[: rng.choice([0, 1, 1, 2, 3])]:
        revision = 0
        for epoch in range(rng.choice([1, 1, 2, 3])):
            revision, finished = _add_producer_epoch(scene, rng, name, epoch, revision)
            if not finished:
                break


def _add_producer_epoch(
    scene: Scene, rng: Random, name: str, epoch: int, revision: int
) -> tuple[int, bool]:
    """One epoch of a transactional id: its last revision, and may another epoch follow?"""
    producer = f"txn-{hashlib.sha256(name.encode()).hexdigest()[:16]}"
    state: dict[str, Any] = {"id": name, "producer": producer, "epoch": epoch}
    state |= {"revision": revision + 1, "ready": True, "expired": False, "state": "aborted"}
    state |= {"messages": [], "offsets": [], "created_at": WHEN, "updated_at": WHEN}

    def then(**changes: Any) -> None:
        nonlocal state
        state = state | changes | {"revision": state["revision"] + 1}
        scene.states.append(state)

    scene.states.append(state)
    items = _staged(scene, rng, name, producer, epoch)
    then(
        state="open",
        ready=False,
        messages=[encoding.staged(*key, item) for key, item in items],
        offsets=_staged_offsets(scene, rng),
    )
    end = rng.choice(["open", "aborted", "committing", "committing", "committed", "committed"])
    if end == "aborted":
        then(state="aborted")
    if end in {"open", "aborted"}:
        return int(state["revision"]), True
    then(state="committing")
    markers = [(key, encoding.marker(name, epoch)) for key in sorted({key for key, _ in items})]
    work = [*items, *markers]
    done = rng.randint(0, len(work)) if end == "committing" else len(work)
    for key, item in work[:done]:
        scene.logs[key].append(item)
    if end == "committed" or (done == len(work) and rng.random() < 0.5):
        for item in state["offsets"]:
            scene.commit(item["Group"], {item["Partition"]: item["Offset"]})
    if end == "committed":
        then(state="committed")
    return int(state["revision"]), end == "committed"


def _staged(
    scene: Scene, rng: Random, name: str, producer: str, epoch: int
) -> list[tuple[Key, Record]]:
    """Generate the records of a transaction, with consecutive sequences in each partition."""
    found: list[tuple[Key, Record]] = []
    places = [key for key in scene.logs if key[0] != INTERNAL]
    for number in range(rng.choice([0, 1, 1, 2, 3]) if places else 0):
        key = rng.choice(places)
        sequence = 1 + sum(place == key for place, _ in found)
        item = Record(b"%s%d.%d" % (name.encode(), epoch, number), b"", producer.encode())
        item = replace(item, sequence=sequence, epoch=epoch)
        item = replace(item, transaction=(name.encode(), b"open", b""))
        if scene.topics[key[0]].get("event_sourcing"):
            # An aggregate of its own: no other writer can come in between.
            aggregate = f"{name}{epoch}".encode()
            item = replace(item, key=aggregate, event=scene.event(key, aggregate))
        found.append((key, item))
    return found


def _staged_offsets(scene: Scene, rng: Random) -> list[dict[str, Any]]:
    if not scene.groups or rng.random() < 0.5:
        return []
    group = rng.choice(sorted(scene.groups))
    topic, _, known = scene.groups[group]
    partition = rng.randrange(scene.topics[topic]["partitions"])
    offset = max(known.get(partition, 0), rng.randint(0, scene.end((topic, partition))))
    owner = {"Topic": topic, "Group": group, "Member": "m", "Generation": 1}
    return [owner | {"Partition": partition, "Offset": offset, "registration_epoch": 1}]


def _segments(scene: Scene, rng: Random) -> None:
    for key, log in scene.logs.items():
        if len(log) > 1 and rng.random() < 0.4:
            count = min(len(log) - 1, rng.choice([1, 2]))
            scene.bases[key] = sorted(rng.sample(range(1, len(log)), count))


def _upkeep(scene: Scene, rng: Random) -> None:
    """Apply retention and compaction to the closed segments."""
    under_way = {state["id"]: state["state"] for state in scene.states}
    waiting = {name.encode() for name, state in under_way.items() if state == "committing"}
    for key, bases in scene.bases.items():
        topic, log, first = scene.topics[key[0]], scene.logs[key], bases[0]
        if topic.get("cleanup") == "compact":
            scene.compacted[key] = _superseded(log[: bases[-1]])
        elif (
            not topic.get("event_sourcing")
            and rng.random() < 0.5
            and not any(item.transaction[0] in waiting for item in log[:first])
            and all(
                known.get(key[1], first) >= first
                for name, _, known in scene.groups.values()
                if name == key[0]
            )
        ):
            scene.retained[key] = first


def _superseded(closed: list[Record]) -> set[int]:
    """Find the records that compaction removes (docs/spec/segments.md, section 13)."""
    latest = {item.key: n for n, item in enumerate(closed) if not item.transaction[0]}
    producers = {item.producer: n for n, item in enumerate(closed)}
    return {
        offset
        for offset, item in enumerate(closed)
        if item.key and not item.transaction[0] and offset < latest[item.key]
        if not item.producer or offset < producers[item.producer]
    }


def _snapshots(scene: Scene, rng: Random) -> None:
    for key, log in scene.logs.items():
        events = [item for item in log if item.key and item.version]
        versions = {item.key: item.version for item in events}
        for name, version in versions.items():
            if rng.random() < 0.5:
                scene.snapshots.setdefault(key, {})[name] = rng.randint(1, version)


PARTS: Final = {
    "topics": _topics,
    "records": _records,
    "groups": _groups,
    "transactions": _transactions,
    "segments": _segments,
    "upkeep": _upkeep,
    "snapshots": _snapshots,
}


# -- files -----------------------------------------------------------------------------


def files(scene: Scene) -> Files:
    """The directory as an orderly shutdown leaves it, lock files left out."""
    found: Files = {
        MANIFEST: encoding.manifest(scene.topics.values()),
        JOURNAL: encoding.journal(scene.states),
    }
    for name, topic in scene.topics.items():
        found[name] = None
        if topic.get("lifecycle_epoch", 1) > 1:
            found[f"{name}/.cursus_lifecycle_epoch"] = b"%d\n" % topic["lifecycle_epoch"]
    for key in scene.logs:
        found |= _partition(scene, key)
    return found


def _partition(scene: Scene, key: Key) -> Files:
    found: Files = {}
    log, taken = scene.logs[key], scene.compacted.get(key, set())
    # Checkpoints and aggregate files are of the whole log.
    states = {item.producer.decode(): (item.epoch, item.sequence) for item in log if item.sequence}
    for begin, end in pairwise([0, *scene.bases.get(key, []), len(log)]):
        if begin < scene.retained.get(key, 0):
            continue
        offsets = [offset for offset in range(begin, end) if offset not in taken]
        frames = [(offset, encoding.frame(*key, offset, log[offset])) for offset in offsets]
        data, index = b"".join(frame for _, frame in frames), _index(frames)
        if len(offsets) < end - begin:
            found[segment(key, begin, f".log.compacted-{len(data)}")] = b"cursus-compaction-v1\n"
        else:
            index = index.ljust(INDEX_BYTES, b"\0")
        found[segment(key, begin)] = data
        found[segment(key, begin, ".index")] = index
    found[f"{key[0]}/partition_{key[1]}.hwm"] = b"%d\n" % len(log)
    found[f"{key[0]}/partition_{key[1]}.producers"] = encoding.producers(states)
    if scene.topics[key[0]].get("event_sourcing"):
        folder = f"{key[0]}/partition_{key[1]}"
        index, keys = encoding.aggregate_files(enumerate(log))
        saved = scene.snapshots.get(key, {}).items()
        found[folder] = None
        found[f"{folder}/partition_{key[1]}_stream.idx"] = index
        found[f"{folder}/partition_{key[1]}_stream_keys.dat"] = keys
        found[f"{folder}/partition_{key[1]}_snapshots.dat"] = b"".join(
            encoding.aggregate_snapshot(name, version, b"so far") for name, version in saved
        )
    return found


def _index(frames: list[tuple[int, bytes]]) -> bytes:
    """The entries that appending leaves (docs/spec/segments.md, section 5)."""
    entries, last, position = b"", 0, 0
    for offset, data in frames:
        if position - last >= INDEX_INTERVAL:
            entries += struct.pack(">QQ", offset, position)
            last = position
        position += len(data)
    return entries
