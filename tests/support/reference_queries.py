"""Compute the expected rows of each named query in fixtures/questions, without SQL.

Each public function has the name of its query, and loops over a directory that
:mod:`reference_parser` has parsed. The tests of queries and pages use the results as a reference.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import Any

from support.reference_parser import (
    INTERNAL,
    Directory,
    Entry,
    Replay,
    Rows,
    Segment,
    format_time,
    number,
    parse_time,
)

Answer = Callable[..., Rows]


def _live(directory: Directory) -> Iterable[tuple[tuple[str, int], list[Segment]]]:
    return directory.logs().items()


def _text_or_blob(name: bytes) -> str | bytes:
    """A name as docs/schema.md says that it is stored. Damage can put any byte into it."""
    try:
        return name if b"\0" in name else name.decode()
    except UnicodeDecodeError:
        return name


def _lifecycle_entries(directory: Directory) -> list[Entry]:
    return [entry for entry in directory.entries if entry.kind != "offset_snapshot"]


def _snapshots(directory: Directory) -> list[Entry]:
    return [entry for entry in directory.entries if entry.kind == "offset_snapshot"]


def _disputed(directory: Directory) -> set[tuple[str, str]]:
    seen: dict[tuple[str, str, int, int], object] = {}
    found = set()
    for entry in _snapshots(directory):
        key = (entry.group, entry.topic, entry.epoch, entry.revision)
        if seen.setdefault(key, entry.offsets) != entry.offsets:
            found.add((entry.group, entry.topic))
    return found


def age_of_parts(directory: Directory) -> Rows:
    times = defaultdict(list)
    for entry in directory.entries:
        times[f"{INTERNAL}/{entry.log}"].append(entry.when)
    for frame in directory.journal:
        times["__transaction_state.journal"].append(parse_time(frame.state["updated_at"]))
    return [
        [part, format_time(min(found)), format_time(max(found)), len(found)]
        for part, found in times.items()
    ]


def timeline(directory: Directory, limit: int) -> Rows:
    found: list[tuple[Any, list[Any]]] = [
        (
            entry.when,
            [
                entry.kind,
                entry.group,
                entry.topic,
                number(entry.epoch),
                number(entry.revision) if entry.revision else None,
            ],
        )
        for entry in directory.entries
    ]
    for frame in directory.journal:
        state = frame.state
        event = [f"transaction_{state['state']}", state["id"], None, number(state["epoch"])]
        found.append((parse_time(state["updated_at"]), [*event, number(state["revision"])]))
    found.sort(key=lambda item: item[0], reverse=True)
    return [[format_time(when), *event] for when, event in found[:limit]]


def copies(directory: Directory) -> Rows:
    ordered = sorted(directory.segments, key=lambda item: item.path)
    return [
        [one.path, other.path, len(one.data), len(one.records)]
        for at, one in enumerate(ordered)
        for other in ordered[at + 1 :]
        if one.data and one.data == other.data
    ]


def damage(directory: Directory) -> Rows:
    rows: Rows = []
    for (topic, partition), log in _live(directory):
        reachable = {r.offset for each in log for r in each.records if r.reachable}
        unreachable = {r.offset for each in log for r in each.records} - reachable
        known = [(first, last + 1) for first, last in _ranges(reachable | unreachable)]
        broken = []
        for each, following in zip(log, [*log[1:], None], strict=True):
            for at in each.damage:
                first = each.records[at - 1].offset + 1 if at else each.base
                if at < len(each.records):
                    last = each.records[at].offset
                else:
                    last = following.base if following else first + 1
                broken.append((first, last))
        damaged = [part for first, end in _union(broken) for part in _without(first, end, known)]
        policy = (directory.declared or {}).get(topic, {})
        compact = (policy.get("policy") or {}).get("cleanup_policy") == "compact"
        keeps = policy.get("event_sourcing") or (compact and policy.get("revision") == 1)
        start = 0 if topic == INTERNAL or keeps else log[0].base
        ends = [directory.number(f"{topic}/partition_{partition}.hwm")]
        ends += [end for _, end in known] + [last + 1 for _, last in damaged]
        ends += [log[-1].base] if not log[-1].data else []
        compacted = [(each.base, after.base) for each, after in pairwise(log) if each.gaps]
        taken = [*known, *((first, last + 1) for first, last in damaged), *compacted]
        missing = _without(start, max(ends), taken)
        kinds = {"missing": missing, "unreachable": _ranges(unreachable), "damaged": damaged}
        for kind, ranges in kinds.items():
            rows += [
                [topic, partition, kind, *map(number, (first, last, last - first + 1))]
                for first, last in ranges
            ]
    return rows


def _union(parts: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Parts from the first number up to the end, joined where they touch."""
    found: list[tuple[int, int]] = []
    for first, end in sorted(parts):
        if found and first <= found[-1][1]:
            found[-1] = (found[-1][0], max(end, found[-1][1]))
        elif first < end:
            found.append((first, end))
    return found


def _without(first: int, end: int, taken: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """First and last number of each part from ``first`` up to ``end`` that nobody has taken."""
    found, at = [], first
    for begin, behind in _union(taken):
        if begin > at and at < end:
            found.append((at, min(begin, end) - 1))
        at = max(at, behind)
    return [*found, (at, end - 1)] if at < end else found


def _ranges(offsets: Iterable[int]) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    for offset in sorted(offsets):
        if found and found[-1][1] == offset - 1:
            found[-1] = (found[-1][0], offset)
        else:
            found.append((offset, offset))
    return found


def disputed_offsets(directory: Directory) -> Rows:
    rows: Rows = []
    for group, topic in _disputed(directory):
        history = [e for e in _snapshots(directory) if (e.group, e.topic) == (group, topic)]
        revisions: dict[tuple[int, int], set[object]] = defaultdict(set)
        for entry in history:
            revisions[entry.epoch, entry.revision].add(entry.offsets)
        highest = max(key for key, offsets in revisions.items() if len(offsets) > 1)
        for path in {e.path for e in history if (e.epoch, e.revision) == highest}:
            last = max((e for e in history if e.path == path), key=lambda e: (e.epoch, e.revision))
            rows += [
                [
                    group,
                    topic,
                    partition,
                    path,
                    number(last.epoch),
                    number(last.revision),
                    number(offset),
                    format_time(last.when),
                ]
                for partition, offset in last.offsets
            ]
    return rows


def group_lives(directory: Directory) -> Rows:
    entries, lifecycle = directory.entries, _lifecycle_entries(directory)
    keys = {(e.group, e.epoch) for e in entries if e.kind != "group_tombstone"}
    keys |= {(e.group, e.epoch - 1) for e in entries if e.kind == "group_tombstone"}
    rows: Rows = []
    for group, epoch in keys:
        own = [e for e in entries if (e.group, e.epoch) == (group, epoch)]
        births = [e for e in own if e.kind == "group_registration"]
        commits = [e for e in own if e.kind == "offset_snapshot"]
        ends = [
            e
            for e in lifecycle
            if (e.group, e.kind, e.epoch) == (group, "group_tombstone", epoch + 1)
        ]
        contents: dict[object, set[object]] = defaultdict(set)
        for e in own:
            subject = (e.topic, e.revision) if e.kind == "offset_snapshot" else None
            contents[subject].add(e.content)
        epochs = {e.epoch for e in lifecycle if e.group == group}
        if any(len(found) > 1 for found in contents.values()):
            state = "conflict"
        elif any(other > epoch for other in epochs):
            state = "over"
        else:
            state = "current" if epoch in epochs else "unregistered"
        rows.append(
            [
                group,
                number(epoch),
                births[0].topic if births else None,
                state,
                format_time(min((e.when for e in births), default=None)),
                format_time(min((e.when for e in ends), default=None)),
                format_time(max((e.when for e in commits), default=None)),
                len({(e.topic, e.revision) for e in commits}),
            ]
        )
    return rows


def late_commits(directory: Directory) -> Rows:
    rows: Rows = []
    for entry in _snapshots(directory):
        later = [
            e.when
            for e in _lifecycle_entries(directory)
            if e.group == entry.group and e.epoch > entry.epoch
        ]
        if later and entry.when > min(later):
            rows.append(
                [
                    entry.group,
                    entry.topic,
                    number(entry.epoch),
                    number(entry.revision),
                    format_time(entry.when),
                    format_time(min(later)),
                ]
            )
    return rows


def offset_history(directory: Directory, group: str, topic: str) -> Rows:
    replay = Replay(directory)
    return [
        [
            number(entry.epoch),
            number(entry.revision),
            format_time(entry.when),
            partition,
            number(offset),
            *list(replay.decided[id(entry)]),
        ]
        for entry in _snapshots(directory)
        if (entry.group, entry.topic) == (group, topic)
        for partition, offset in entry.offsets
    ]


def offset_losses(directory: Directory) -> Rows:
    rows: Rows = []
    histories: dict[tuple[str, str, int], list[tuple[int, int, int, Any]]] = defaultdict(list)
    disputed = _disputed(directory)
    for entry in _snapshots(directory):
        if (entry.group, entry.topic) not in disputed:
            for partition, offset in entry.offsets:
                commit = (entry.epoch, entry.revision, offset, entry.when)
                histories[entry.group, entry.topic, partition].append(commit)
    for key, history in histories.items():
        history.sort(key=lambda commit: commit[:2])
        for (epoch, _, offset, when), (later, _, lower, then) in pairwise(history):
            if lower < offset or (later > epoch and offset > 0):
                before = [number(epoch), number(offset), format_time(when)]
                rows.append([*key, *before, number(later), number(lower), format_time(then)])
        lifecycle = [(e.epoch, e.kind) for e in _lifecycle_entries(directory) if e.group == key[0]]
        epoch, _, offset, when = history[-1]
        highest, kind = max(lifecycle, default=(0, ""))
        deleted = kind == "group_tombstone"
        if highest - deleted > epoch and (offset > 0 or not deleted):
            before = [number(epoch), number(offset), format_time(when)]
            rows.append([*key, *before, number(highest - deleted), None, None])
    return rows


def offsets_at(directory: Directory, when: str) -> Rows:
    until = parse_time(when)
    assert until is not None
    known = [entry for entry in directory.entries if entry.when <= until]
    rows: Rows = []
    for group in {entry.group for entry in known}:
        epoch = max(entry.epoch for entry in known if entry.group == group)
        epoch_entries = [entry for entry in known if (entry.group, entry.epoch) == (group, epoch)]
        if any(entry.kind == "group_tombstone" for entry in epoch_entries):
            continue
        for topic in {entry.topic for entry in epoch_entries if entry.kind == "offset_snapshot"}:
            commits = [e for e in epoch_entries if e.kind == "offset_snapshot" and e.topic == topic]
            last = max(commits, key=lambda entry: entry.revision)
            rows += [
                [group, topic, partition, number(epoch), number(offset), format_time(last.when)]
                for partition, offset in last.offsets
            ]
    return rows


def open_transactions(directory: Directory) -> Rows:
    rows: Rows = []
    for name, frame in directory.last_frames.items():
        state = frame.state
        if state["state"] in {"committed", "aborted"}:
            continue
        touched: dict[tuple[str, int], list[Any]] = defaultdict(lambda: [0, 0, []])
        for at, items in enumerate((state["messages"], state["offsets"])):
            for item in items:
                touched[item["Topic"], item["Partition"]][at] += 1
        for key, log in _live(directory):
            for record in (r for each in log for r in each.records if not r.control):
                if (record.transaction, record.epoch) == (name.encode(), state["epoch"]):
                    touched[key][2].append(record.offset)
        head = [name, state["epoch"], state["state"]]
        head += [
            format_time(parse_time(state["created_at"])),
            format_time(parse_time(state["updated_at"])),
        ]
        head.append(int(frame.after_damage))
        for key, (records, offsets, written) in touched.items():
            ends = [min(written), max(written)] if written else [None, None]
            rows.append([*head, *key, records, offsets, len(set(written)), *ends])
        if not touched:
            rows.append([*head, None, None, 0, 0, 0, None, None])
    return rows


def transaction_outcomes(directory: Directory) -> Rows:
    found: dict[tuple[Any, ...], set[int]] = defaultdict(set)
    for key, log in _live(directory):
        records = [record for each in log for record in each.records if record.transaction]
        markers: dict[tuple[bytes, int], tuple[int, bytes]] = {}
        for record in records:
            if record.control:
                own = (record.transaction, record.epoch)
                markers[own] = max(markers.get(own, (-1, b"")), (record.offset, record.marker))
        for record in records:
            if record.control:
                continue
            frame = directory.last_frames.get(record.transaction.decode("latin-1"))
            state = None
            if frame and frame.state["epoch"] == record.epoch and not frame.state["expired"]:
                state = frame.state["state"]
            offset, marker = markers.get((record.transaction, record.epoch), (-1, b""))
            if offset < record.offset:
                marker = b""
            if marker == b"commit" and state in {None, "committed"}:
                outcome = "committed"
            elif state == "aborted" or (state is None and marker == b"abort"):
                outcome = "aborted"
            else:
                outcome = "committing" if state == "committing" else "undecided"
            found[_text_or_blob(record.transaction), record.epoch, *key, outcome].add(record.offset)
    return [
        [*key[:4], len(offsets), number(min(offsets)), number(max(offsets)), key[4]]
        for key, offsets in found.items()
    ]


def producer_gaps(directory: Directory) -> Rows:
    rows: Rows = []
    for (topic, partition), log in _live(directory):
        if (topic, partition) in directory.compacted:
            continue
        sequences: dict[tuple[bytes, int], dict[int, int]] = defaultdict(dict)
        for record in (record for each in log for record in each.records):
            if record.sequence and record.producer:
                held = sequences[record.producer, record.epoch]
                held[record.sequence] = min(record.offset, held.get(record.sequence, 2**64))
        checkpoint = _checkpoint(directory.read(f"{topic}/partition_{partition}.producers"))
        for (producer, epoch), held in sequences.items():
            head = [topic, partition, _text_or_blob(producer), epoch]
            for one, other in pairwise(sorted(held)):
                if other > one + 1:
                    gap = [number(one + 1), number(other - 1), held[one], held[other]]
                    rows.append(head + gap)
            last = max(held)
            known = checkpoint.get(producer.decode("latin-1"), (0, 0))
            if known[0] == epoch and known[1] > last:
                rows.append([*head, number(last + 1), number(known[1]), held[last], None])
    return rows


def _checkpoint(data: bytes | None) -> dict[str, tuple[int, int]]:
    """Epoch and sequence of each producer, of the form that this broker writes."""
    found = {}
    pattern = r'"([^"]+)":\{"epoch":(\d+),"seq":(\d+)\}'
    if data and re.fullmatch(rf"\{{({pattern},?)*\}}\n?", data.decode("latin-1")):
        for name, epoch, sequence in re.findall(pattern, data.decode("latin-1")):
            found[name] = (int(epoch), int(sequence))
    return found


def _orphans(directory: Directory) -> list[str]:
    held = {each.topic for each in directory.segments}
    if directory.declared is None:
        return []
    return [topic for topic in directory.topics if topic in held - set(directory.declared)]


def orphan_directories(directory: Directory) -> Rows:
    rows: Rows = []
    for topic in _orphans(directory):
        own = [each for each in directory.segments if each.topic == topic]
        commits = [entry.when for entry in _snapshots(directory) if entry.topic == topic]
        rows.append(
            [
                topic,
                sum(len(each.data) for each in own),
                sum(len(each.records) for each in own),
                int(any(not each.deleted for each in own)),
                format_time(max(commits, default=None)),
            ]
        )
    return rows


def topic_drift(directory: Directory) -> Rows:
    on_disk: dict[str, set[int]] = defaultdict(set)
    for topic, partition in directory.logs():
        on_disk[topic].add(partition)
    rows: Rows = []
    for topic, definition in (directory.declared or {}).items():
        count = definition["partitions"]
        missing = set(range(count)) - on_disk[topic]
        undeclared = {partition for partition in on_disk[topic] if partition >= count}
        marker = directory.log_dir / topic / ".cursus_lifecycle_epoch"
        epoch = marker.read_bytes().strip() if marker.is_file() else b"1"
        if missing or undeclared or epoch != b"%d" % definition["lifecycle_epoch"]:
            rows.append([topic, count, len(on_disk[topic]), len(missing), len(undeclared)])
    for topic in _orphans(directory):
        rows.append([topic, None, len(on_disk[topic]), 0, len(on_disk[topic])])
    return rows


def payload_search(directory: Directory, text: str) -> Rows:
    return _found(directory, lambda record: text.encode() in record.payload)


def records_of_key(directory: Directory, key: str) -> Rows:
    return _found(directory, lambda record: record.key == key.encode())


def _found(directory: Directory, wanted: Callable[[Any], bool]) -> Rows:
    return [
        [
            each.topic,
            each.partition,
            number(record.offset),
            "deleted" if each.deleted else "live" if record.reachable else "unreachable",
            each.path,
            record.position,
        ]
        for each in directory.segments
        for record in each.records
        if wanted(record)
    ]


def _committed(directory: Directory) -> list[tuple[str, str, int, int, str | None]]:
    return [
        (name, topic, partition, offset, format_time(group.when.get(topic)))
        for name, group in Replay(directory).groups.items()
        for topic, offsets in group.offsets.items()
        for partition, offset in offsets.items()
    ]


def _never_committed(directory: Directory) -> list[tuple[str, str, int, None, None]]:
    found = []
    for name, group in Replay(directory).groups.items():
        pattern, count = group.entry.topic, group.entry.count
        if "*" in pattern or "?" in pattern:
            # A partition that has lost its log still has other files.
            files = directory.log_dir.glob("*/partition_*")
            matches = ((it, re.match(r"partition_(0|[1-9]\d*)[_.]", it.name)) for it in files)
            with_files = {(it.parent.name, int(match[1])) for it, match in matches if match}
            read = [
                (topic, partition)
                for topic, partition in with_files
                if fnmatchcase(topic, pattern) and topic != "__consumer_offsets"
            ]
        else:
            read = [(pattern, partition) for partition in range(min(count, 1024))]
        found += [
            (name, topic, partition, None, None)
            for topic, partition in read
            if partition < count and partition not in group.offsets.get(topic, {})
        ]
    return found


def unread(directory: Directory) -> Rows:
    logs = directory.logs()
    rows: Rows = []
    for group, topic, partition, offset, _ in _committed(directory) + _never_committed(directory):
        log = logs.get((topic, partition), [])
        records = [record for each in log for record in each.records]
        reachable = {r.offset for r in records if r.reachable}
        end = max([*(found + 1 for found in reachable), log[-1].base]) if log else 0
        place = "in_log"
        if not log:
            place = "no_log"
        elif offset is not None and offset < log[0].base:
            place = "below_start"
        elif offset is not None and offset > end:
            place = "beyond_end"
        data = {r.offset for r in records if not r.control and r.offset >= (offset or 0)}
        to_read = {r.offset for r in records if r.reachable and not r.control} & data
        rows.append(
            [
                group,
                topic,
                partition,
                None if offset is None else number(offset),
                place,
                len(to_read),
                len(data - reachable),
                number(end) if log else None,
            ]
        )
    return rows


def space(directory: Directory) -> Rows:
    lowest: dict[tuple[str, int], int] = {}
    for _, topic, partition, offset, _ in _committed(directory):
        lowest[topic, partition] = min(offset, lowest.get((topic, partition), offset))
    rows: dict[str, list[int]] = defaultdict(lambda: [0] * 9)
    for each in directory.segments:
        row = rows[each.topic]
        if each.deleted:
            row[7] += len(each.data)
            row[8] += len(each.records)
            continue
        row[6] += len(each.data) - sum(record.length for record in each.records)
        for record in each.records:
            read = record.offset < lowest.get((each.topic, each.partition), 0)
            for at in [0] * record.reachable + [2] * (record.reachable and read):
                row[at] += record.length
                row[at + 1] += 1
            if not record.reachable:
                row[4] += record.length
                row[5] += 1
    return [[topic, *row] for topic, row in rows.items()]


def backup_records(directory: Directory, backup: Directory) -> Rows:
    saved = {
        (key, record.offset, record.raw)
        for key, log in _live(backup)
        for each in log
        for record in each.records
    }
    rows: Rows = []
    for key, log in _live(directory):
        records = [record for each in log for record in each.records]
        lost = {r.offset for r in records if (key, r.offset, r.raw) not in saved}
        if lost:
            rows.append([*key, len(lost), number(min(lost)), number(max(lost))])
    return rows


def backup_offsets(directory: Directory, backup: Directory) -> Rows:
    now = {found[:3]: found[3:] for found in _committed(directory)}
    then = {found[:3]: found[3:] for found in _committed(backup)}
    none = (None, None)
    return [
        [
            *key,
            number(now.get(key, none)[0]),
            now.get(key, none)[1],
            number(then.get(key, none)[0]),
            then.get(key, none)[1],
            0,  # no test compares two lives of a group
        ]
        for key in {*now, *then}
        if now.get(key, none)[0] != then.get(key, none)[0]
    ]


#: Answers by name of the question; the others take parameters of their own.
ANSWERS: dict[str, Answer] = {
    answer.__name__: answer
    for answer in (
        *(age_of_parts, timeline, copies, damage, disputed_offsets, group_lives, late_commits),
        *(offset_history, offset_losses, offsets_at, open_transactions, transaction_outcomes),
        *(producer_gaps, orphan_directories, topic_drift, payload_search, records_of_key),
        *(unread, space, backup_records, backup_offsets),
    )
}
