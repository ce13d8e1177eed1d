"""Make the files of a valid directory contradict each other. See :func:`mutate`.

A mutation makes a file older or newer, removes or swaps it, or sets a number to
its limit. Each one returns a description of its change, or ``None`` if it does not apply. The
result still consists of files that some broker could have written, but they do not belong together.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from random import Random
from typing import Any, Final

from campaigns.contradictions import encoding
from campaigns.contradictions.encoding import INTERNAL, JOURNAL, LAST, MANIFEST, Record
from campaigns.contradictions.scene import Files, Key, Scene, segment

Mutation = Callable[[Scene, Files, Random], str | None]
_LOG: Final = re.compile(r"(.+)/partition_(\d+)_segment_(\d{20})\.log")
#: Times that a journal can hold: long expired, in the future, and out of the calendar.
_TIMES: Final = (
    "2026-08-01T00:00:00Z",
    "2026-08-24T00:00:00Z",
    "2027-01-01T00:00:00Z",
    "9999-12-31T23:59:59.9-12:00",
    "0000-01-01T00:00:00+12:00",
)


def logs(files: Files) -> dict[Key, list[int]]:
    """Return the base offsets of each partition's segments, in ascending order."""
    found: dict[Key, list[int]] = {}
    for path in sorted(files):
        matched = _LOG.fullmatch(path)
        if matched:
            found.setdefault((matched[1], int(matched[2])), []).append(int(matched[3]))
    return found


def _content(files: Files, path: str) -> bytes:
    return files.get(path) or b""


def _choose_log(
    files: Files, rng: Random, *, internal: float = 0.15
) -> tuple[Key, list[int]] | None:
    """Choose a partition with records, usually of an application topic."""
    found = logs(files)
    wanted = [
        (key, bases)
        for key, bases in found.items()
        if (key[0] == INTERNAL) == (rng.random() < internal)
        and any(files[segment(key, base)] for base in bases)
    ]
    return rng.choice(wanted) if wanted else None


# -- logs --------------------------------------------------------------------------------


def older_log(scene: Scene, files: Files, rng: Random) -> str | None:
    """Remove the last records of a partition, at a frame boundary."""
    found = _choose_log(files, rng)
    if found is None:
        return None
    key, bases = found
    while len(bases) > 1 and (not files[segment(key, bases[-1])] or rng.random() < 0.4):
        _remove_segment(files, key, bases.pop())
    path = segment(key, bases[-1])
    items = list(encoding.records(_content(files, path)))
    kept = items[: rng.randint(0, max(0, len(items) - 1))]
    files[path] = b"".join(encoding.frame(*key, offset, item) for offset, item in kept)
    return f"{key} ends at {bases[-1] + len(kept)}"


def _remove_segment(files: Files, key: Key, base: int) -> None:
    for ending in (".log", ".index"):
        files.pop(segment(key, base, ending), None)


def segment_gone(scene: Scene, files: Files, rng: Random) -> str | None:
    found = {key: bases for key, bases in logs(files).items() if len(bases) > 1}
    if not found:
        return None
    key = rng.choice(sorted(found))
    base = rng.choice([found[key][0], *found[key]])
    _remove_segment(files, key, base)
    return f"segment {base} of {key} is gone"


def torn_log(scene: Scene, files: Files, rng: Random) -> str | None:
    found = _choose_log(files, rng, internal=0.05)
    if found is None:
        return None
    path = segment(found[0], found[1][-1])
    data = _content(files, path)
    if not data:
        return None
    size = rng.randrange(len(data))
    files[path] = data[:size]
    return f"{path} is cut to {size} bytes"


def last_offsets(scene: Scene, files: Files, rng: Random) -> str | None:
    """Move the end of a partition to just below the maximum offset."""
    found = _choose_log(files, rng)
    if found is None:
        return None
    key, bases = found
    items = [
        item for base in bases for item in encoding.records(_content(files, segment(key, base)))
    ]
    for base in bases:
        _remove_segment(files, key, base)
    start = LAST - len(items) - rng.choice([0, 0, 1, 2])
    files[segment(key, start)] = b"".join(
        encoding.frame(*key, start + number, item) for number, (_, item) in enumerate(items)
    )
    return f"{key} begins at {start}"


def foreign_record(scene: Scene, files: Files, rng: Random) -> str | None:
    """A client has published in the name of a commit marker, or of a transaction."""
    found = _choose_log(files, rng, internal=0)
    if found is None:
        return None
    key, bases = found
    name = rng.choice("abc")
    item = Record(b"x", b"", f"txn-marker:{name}:commit".encode(), rng.choice([1, 1, 2]))
    if rng.random() < 0.2:
        item = replace(encoding.marker(name, rng.choice([0, 1, 5])), payload=b"")
    path = segment(key, bases[-1])
    items = list(encoding.records(_content(files, path)))
    end = items[-1][0] + 1 if items else bases[-1]
    if end >= LAST:
        return None  # no broker gives this offset away
    files[path] = _content(files, path) + encoding.frame(*key, end, item)
    return f"{item.producer.decode()} sequence {item.sequence} at {key} offset {end}"


def odd_names(scene: Scene, files: Files, rng: Random) -> str | None:
    """Add compaction markers with unusual numbers, or leftovers of interrupted operations."""
    found = _choose_log(files, rng, internal=0.1)
    if found is None:
        return None
    key, bases = found
    base = rng.choice(bases)
    size = len(_content(files, segment(key, base)))
    path, content = rng.choice([
        (segment(key, base, f".log.compacted-{size}"), b"cursus-compaction-v1\n"),
        (segment(key, base, f".log.compacted-{size + 1}"), b"cursus-compaction-v1\n"),
        (segment(key, base, f".log.compacted-+{size}"), b"cursus-compaction-v1\n"),
        (segment(key, base, f".log.compacted-0{size}"), b"cursus-compaction-v1\n"),
        (segment(key, base, ".log.compacted-x"), b"cursus-compaction-v1\n"),
        (segment(key, base, ".log.compacting"), b"x"),
        (segment(key, base, ".index.compacting"), b"x"),
        (segment(key, base + 9, ".log.deleted"), b""),
        (f"{key[0]}/partition_{key[1]}.hwm.tmp", b"3\n"),
        (f"{key[0]}/partition_{key[1]}.producers.tmp", b"{}\n"),
        (f"{JOURNAL}.compact-7", b""),
        (f"{MANIFEST}.tmp", b"{"),
    ])  # fmt: skip
    files[path] = content
    return f"there is {path}"


# -- checkpoints ---------------------------------------------------------------------------


def producers_moved(scene: Scene, files: Files, rng: Random) -> str | None:
    """Make a producer checkpoint newer or older than its log, or name another producer in it."""
    key = rng.choice(sorted(logs(files)) or [("", 0)])
    path = f"{key[0]}/partition_{key[1]}.producers"
    if path not in files:
        return None
    known = _producers(files, key)
    staged = [
        encoding.unstaged(item)
        for state in encoding.transactions(_content(files, JOURNAL)).values()
        for item in state["messages"]
    ]
    here = [item for topic, partition, item in staged if (topic, partition) == key]
    if here and rng.random() < 0.5:
        # As after a crash that lost the log's end: all of one transaction is known.
        one = rng.choice(here)
        same = [item for item in here if item.transaction[0] == one.transaction[0]]
        known[one.producer.decode()] = (one.epoch, max(item.sequence for item in same))
        known[f"txn-marker:{one.transaction[0].decode()}:commit"] = (one.epoch, 1)
    else:
        name = rng.choice([*known, "p", "new"])
        epoch, sequence = known.get(name, (0, 0))
        known[name] = rng.choice([
            (epoch, sequence + 1), (epoch + 1, 1), (epoch, max(1, sequence - 1)), (epoch, LAST),
            (2**63 - 1, 1),
        ])  # fmt: skip
    files[path] = encoding.producers(known)
    return f"{path} says {known}"


def _producers(files: Files, key: Key) -> dict[str, tuple[int, int]]:
    found = {}
    for base in logs(files)[key]:
        for _, item in encoding.records(_content(files, segment(key, base))):
            if item.sequence:
                found[item.producer.decode()] = (item.epoch, item.sequence)
    return found


def hwm_moved(scene: Scene, files: Files, rng: Random) -> str | None:
    paths = [path for path in sorted(files) if path.endswith(".hwm")]
    if not paths:
        return None
    path = rng.choice(paths)
    files[path] = rng.choice([b"0\n", b"1\n", b"9\n", b"18446744073709551615\n", b"", b"-1\n"])
    return f"{path} says {files[path]!r}"


def aggregates_moved(scene: Scene, files: Files, rng: Random) -> str | None:
    """A snapshot of an aggregate that is ahead of the log, or files that are torn."""
    paths = [path for path in sorted(files) if path.endswith((".idx", ".dat"))]
    if not paths:
        return None
    path = rng.choice(paths)
    if path.endswith("_snapshots.dat") and rng.random() < 0.8:
        version = rng.choice([1, 21, LAST])
        key = rng.choice([b"k", b"l", b"a0", b"z"])
        more = encoding.aggregate_snapshot(key, version, b"later")
        files[path] = _content(files, path) + more
        return f"{path} has a snapshot of {key!r} at version {version}"
    files[path] = _content(files, path)[: rng.choice([0, 1, 33, -1])]
    return f"{path} is cut"


def file_gone(scene: Scene, files: Files, rng: Random) -> str | None:
    """Remove a file that is not a log."""
    paths = [path for path, data in files.items() if data is not None and ".log" not in path]
    path = rng.choice([*sorted(paths), JOURNAL, JOURNAL])
    return None if files.pop(path, None) is None else f"{path} is gone"


def exchanged(scene: Scene, files: Files, rng: Random) -> str | None:
    """Two files of one kind have changed places, or one is a copy of the other."""
    ending = rng.choice([".index", ".hwm", ".producers", ".log", ".dat"])
    paths = [path for path in sorted(files) if path.endswith(ending)]
    if len(paths) < 2:
        return None
    one, other = rng.sample(paths, 2)
    if files[one] == files[other]:
        return None
    swap = rng.random() < 0.5
    files[one], files[other] = files[other], files[one] if swap else files[other]
    return f"{one} is {'swapped with' if swap else 'a copy of'} {other}"


# -- the journal ------------------------------------------------------------------------------


def older_journal(scene: Scene, files: Files, rng: Random) -> str | None:
    if not scene.states or JOURNAL not in files:
        return None
    kept = scene.states[: rng.randrange(len(scene.states))]
    files[JOURNAL] = encoding.journal(kept)
    return f"the journal ends after {len(kept)} of {len(scene.states)} frames"


def torn_journal(scene: Scene, files: Files, rng: Random) -> str | None:
    data = files.get(JOURNAL)
    if not data:
        return None
    size = rng.randrange(max(0, len(data) - 400), len(data))
    files[JOURNAL] = data[:size]
    return f"the journal is cut to {size} bytes"


def _choose_transaction(
    files: Files, rng: Random, wanted: Callable[[Mapping[str, Any]], Any] = bool
) -> dict[str, Any]:
    """Choose the last state of a transactional ID, preferably one that is committing."""
    found = encoding.transactions(files.get(JOURNAL) or b"")
    fitting = [state for state in found.values() if wanted(state)]
    decided = [state for state in fitting if state["state"] == "committing"]
    return rng.choice(decided or fitting or [{}])


def another_time(scene: Scene, files: Files, rng: Random) -> str | None:
    """An id was last used long ago, in the future, or outside the calendar."""
    state = _choose_transaction(files, rng)
    if not state:
        return None
    time = rng.choice(_TIMES)
    _append_state(files, state, created_at=time, updated_at=time)
    return f"transaction {state['id']} is of {time}"


def _append_state(files: Files, state: Mapping[str, Any], /, **changes: Any) -> None:
    """Append one frame for a transactional ID to the journal."""
    revision = min(LAST, state["revision"] + 1)
    later = {**state, "revision": revision, **changes}
    files[JOURNAL] = (files[JOURNAL] or b"") + encoding.journal([later])


def another_state(scene: Scene, files: Files, rng: Random) -> str | None:
    """Change the last state of a transactional ID."""
    state = _choose_transaction(files, rng)
    if not state:
        return None
    epoch = state["epoch"]
    changes: Mapping[str, Any] = rng.choice([
        {"revision": LAST}, {"revision": LAST - 1}, {"epoch": epoch + 1}, {"epoch": 2**31},
        {"epoch": 2**63 - 1}, {"state": "committing"}, {"state": "committing"},
        {"state": "committed"}, {"state": "open"}, {"state": "aborted"},
        {"expired": True, "state": "aborted", "messages": [], "offsets": []},
    ])  # fmt: skip
    _append_state(files, state, **changes)
    return f"transaction {state['id']} now has {dict(changes)}"


def another_message(scene: Scene, files: Files, rng: Random) -> str | None:
    """Give a staged record another destination, or numbers that are not consecutive."""
    state = _choose_transaction(files, rng, lambda state: state["messages"])
    if not state:
        return None
    at = rng.randrange(len(state["messages"]))
    topic, partition, item = encoding.unstaged(state["messages"][at])
    kind, schema, version, metadata = item.event
    what = rng.choice(["topic"] * 3 + ["partition", "version", "sequence", "epoch"])
    if what == "topic":
        topic = rng.choice([INTERNAL] * 4 + ["nowhere", *scene.topics])
    elif what == "partition":
        partition = rng.choice([1, 7, -1, 2**31])
    elif what == "version":
        item = replace(item, event=(kind, schema, rng.choice([0, version + 1, LAST]), metadata))
    else:
        item = replace(item, **{what: rng.choice([0, getattr(item, what) + 1, 2**63 - 1])})
    messages = [encoding.unstaged(message) for message in state["messages"]]
    messages[at] = (topic, partition, item)
    _append_state(
        files, state, messages=_assign_sequences(messages) if what == "topic" else _staged(messages)
    )
    return f"message {at} of {state['id']}: another {what}, {topic}/{partition} {item}"


def event_skipped(scene: Scene, files: Files, rng: Random) -> str | None:
    """Staged events leave out a version of their aggregate."""
    state = _choose_transaction(files, rng, _are_events)
    if not state:
        return None
    messages = []
    for topic, partition, item in map(encoding.unstaged, state["messages"]):
        kind, schema, version, metadata = item.event
        event = (kind, schema, version + bool(version), metadata)
        messages.append((topic, partition, replace(item, event=event)))
    _append_state(files, state, messages=_staged(messages))
    return f"{state['id']} stages events whose versions are one too high"


def _are_events(state: Mapping[str, Any]) -> bool:
    return any(item["Message"]["EventType"] for item in state["messages"])


def _staged(messages: Iterable[tuple[str, int, Record]]) -> list[dict[str, Any]]:
    return [encoding.staged(*message) for message in messages]


def _assign_sequences(messages: Iterable[tuple[str, int, Record]]) -> list[dict[str, Any]]:
    """Give staged messages consecutive sequence numbers in each partition."""
    last: Counter[Key] = Counter()
    found = []
    for topic, partition, item in messages:
        last[topic, partition] += 1
        found.append((topic, partition, replace(item, sequence=last[topic, partition])))
    return _staged(found)


def another_offset(scene: Scene, files: Files, rng: Random) -> str | None:
    state = _choose_transaction(files, rng, lambda state: state["offsets"])
    if not state:
        return None
    changes = rng.choice([
        {"Offset": 0}, {"Offset": LAST}, {"Partition": 5}, {"Group": "nobody"},
        {"registration_epoch": 2}, {"Topic": INTERNAL},
    ])  # fmt: skip
    offsets = [state["offsets"][0] | changes, *state["offsets"][1:]]
    _append_state(files, state, offsets=offsets)
    return f"transaction {state['id']} stages offsets with {changes}"


# -- groups and topics --------------------------------------------------------------------------


def another_group(scene: Scene, files: Files, rng: Random) -> str | None:
    """Add a group record with the maximum revision, another epoch or an extreme offset."""
    if not scene.groups:
        return None
    name = rng.choice(sorted(scene.groups))
    topic, revision, known = scene.groups[name]
    offsets = [{"partition": p, "offset": known[p]} for p in sorted(known)]
    offsets = offsets or [{"partition": 0, "offset": 0}]
    snapshot = {"topic": topic, "offsets": offsets}
    count = scene.topics[topic]["partitions"]
    kind, epoch, more = rng.choice([
        ("offset_snapshot", 1, snapshot | {"revision": LAST}),
        ("offset_snapshot", 1, snapshot | {"revision": LAST}),
        ("offset_snapshot", 1, snapshot | {
            "revision": revision + 1, "offsets": [offsets[0] | {"offset": LAST}, *offsets[1:]],
        }),
        ("group_tombstone", 2, {}),
        ("group_registration", 2, {"topic": topic, "partition_count": count}),
        ("group_registration", LAST, {"topic": topic, "partition_count": count}),
    ])  # fmt: skip
    item = encoding.group_record(kind, name, epoch, **more)
    key = (INTERNAL, encoding.fnv1a(item.key) % 4)
    bases = logs(files).get(key)
    if not bases:
        return None
    path = segment(key, bases[-1])
    items = list(encoding.records(_content(files, path)))
    end = items[-1][0] + 1 if items else bases[-1]
    files[path] = _content(files, path) + encoding.frame(*key, end, item)
    return f"{kind} of {name}: epoch {epoch} {more}"


def another_manifest(scene: Scene, files: Files, rng: Random) -> str | None:
    """Add or remove a topic in the manifest, or change its modes or its epoch."""
    names = [name for name in scene.topics if name != INTERNAL]
    if not names or MANIFEST not in files:
        return None
    name = rng.choice(names)
    topics = {each: dict(topic) for each, topic in scene.topics.items()}
    changes: dict[str, Any] = rng.choice([
        {"event_sourcing": True}, {"cleanup": "compact"}, {"idempotent": True},
        {"revision": LAST}, {"partitions": topics[name]["partitions"] + 1},
        {"lifecycle_epoch": 3},
    ])  # fmt: skip
    topics[name] |= changes
    if rng.random() < 0.1:
        del topics[name]
    files[MANIFEST] = encoding.manifest(topics.values())
    return f"the manifest has {name} with {changes}" if name in topics else f"{name} is undeclared"


def truncation_begun(scene: Scene, files: Files, rng: Random) -> str | None:
    """A truncation was decided, and the process died before it was carried out."""
    names = [name for name in scene.topics if name != INTERNAL]
    if not names or MANIFEST not in files:
        return None
    name = rng.choice(names)
    topic = scene.topics[name]
    epoch = topic.get("lifecycle_epoch", 1) + 1
    topics = {**scene.topics, name: {**topic, "lifecycle_epoch": epoch, "revision": epoch}}
    files[MANIFEST] = encoding.manifest(topics.values())
    files[f"{name}/.cursus_lifecycle_epoch.tmp"] = b"%d\n" % epoch
    return f"a truncation of {name} to epoch {epoch} is to be resumed"


def younger_groups(scene: Scene, files: Files, rng: Random) -> str | None:
    """Reduce the offsets topic to two partitions, or remove it."""
    count = rng.choice([0, 0, 2])
    kept = {name: topic for name, topic in scene.topics.items() if count or name != INTERNAL}
    if count:
        kept[INTERNAL] = {**kept[INTERNAL], "partitions": count}
    files[MANIFEST] = encoding.manifest(kept.values())
    for path in [path for path in files if path.partition("/")[0] == INTERNAL]:
        if not count or f"partition_{count}" <= path.partition("/")[2]:
            del files[path]
    return f"{INTERNAL} has {count} partitions"


MUTATIONS: Final[tuple[Mutation, ...]] = (
    older_log, older_log, segment_gone, torn_log, last_offsets, foreign_record, odd_names,
    producers_moved, producers_moved, hwm_moved, aggregates_moved, file_gone, exchanged,
    older_journal, older_journal, torn_journal, another_state, another_state, another_message,
    another_message, another_offset, another_group, another_manifest, another_time,
    truncation_begun, younger_groups, event_skipped, event_skipped,
)  # fmt: skip


def mutate(scene: Scene, files: Files, seed: str, keep: frozenset[int] | None = None) -> list[str]:
    """Mutate ``files`` in one to three places, and describe each change.

    ``keep``: numbers of the mutations that are carried out, for a smaller failure.
    """
    rng = Random(f"{seed}/bends")
    descriptions = []
    for number, one in enumerate(rng.choices(MUTATIONS, k=rng.choice([1, 1, 2, 2, 3]))):
        text = None
        if keep is None or number in keep:
            text = one(scene, files, Random(f"{seed}/{number}"))
        if text is not None:
            descriptions.append(text)
    return descriptions
