"""Generate seeded histories of offset commits, for tests of the database loader.

A history has long runs of ordinary commits, with irregular records between them.
"""

import json
import random
from pathlib import Path

from cursus import layout
from cursus.formats import record
from cursus.formats.consumer_offsets.keys import group_key, offset_key, partition_of
from cursus.formats.metadata import manifest as topic_manifest

ACCIDENTS = (
    *("repeat", "conflict", "regress", "drop", "widen", "skip", "clock", "spaces", "zone"),
    *("move", "again", "delete", "garbage", "key", "huge", "topic", "rewind", "beyond"),
)


class _Group:
    def __init__(self, name: str, chance: random.Random) -> None:
        self.name, self.chance = name, chance
        self.topic, self.epoch, self.revision, self.second = "t", 1, 0, 0
        self.offsets = {
            partition: chance.randrange(99) for partition in range(chance.randint(1, 3))
        }
        self.log = partition_of(offset_key(name, "t"), 4)

    def lifecycle(self, kind: str, **more: object) -> tuple[int, str, bytes]:
        head = {"version": 1, "type": kind, "group": self.name}
        if kind == "group_registration":
            head |= {"topic": "t*", "partition_count": 6}
        key = group_key(self.name)
        document = {**head, "epoch": self.epoch, **more, "timestamp": self.time()}
        return partition_of(key, 4), key, _compact(document)

    def time(self) -> str:
        fraction = self.chance.choice(["", ".5", ".000000001", ".120"])
        minutes, second = divmod(self.second, 60)
        return f"2026-09-02T{minutes // 60:02}:{minutes % 60:02}:{second:02}{fraction}Z"

    def items(self, offsets: dict[int, int]) -> list[dict[str, int]]:
        return [{"partition": at, "offset": offsets[at]} for at in sorted(offsets)]

    def commit(self, accident: str | None) -> list[tuple[int, str, bytes]]:
        chance, before = self.chance, []
        some = chance.choice(sorted(self.offsets))
        self.second = max(0, self.second + (-9 if accident == "clock" else 1))
        if accident != "repeat":
            self.offsets[some] += chance.choice([0, 1, 7, 12_345])
        self.revision += {"repeat": 0, "conflict": 0, "skip": 5, "rewind": -6}.get(accident, 1)
        self.revision = max(self.revision, 1)
        if accident == "regress":
            self.offsets[some] = max(0, self.offsets[some] - 13_000)
        elif accident == "widen":
            self.offsets.setdefault(chance.randrange(6), 3)
        elif accident == "huge":
            self.offsets[some] = max(self.offsets[some], 2**63 - 9)
        elif accident == "move":
            self.log = chance.randrange(4)
        elif accident == "topic":
            self.topic = chance.choice(["t", "t2", "other"])
        elif accident in {"again", "delete"}:
            self.epoch += 1
            kind = "group_registration" if accident == "again" else "group_tombstone"
            before.append(self.lifecycle(kind))
            self.offsets, self.revision = {some: 0}, 1
        offsets = dict(self.offsets)
        if accident == "drop" and len(offsets) > 1:
            del offsets[some]
        elif accident == "beyond":
            offsets[9] = 1
        time = self.time().replace("Z", "+01:00") if accident == "zone" else self.time()
        document = {"version": 1, "type": "offset_snapshot", "group": self.name}
        document |= {"topic": self.topic, "epoch": self.epoch, "revision": self.revision}
        document |= {"offsets": self.items(offsets), "timestamp": time}
        payload = json.dumps(document).encode() if accident == "spaces" else _compact(document)
        key = offset_key(self.name, "x" if accident == "key" else self.topic)
        return [*before, (self.log, key, payload[:-3] if accident == "garbage" else payload)]


def _compact(document: dict[str, object]) -> bytes:
    return json.dumps(document, separators=(",", ":")).replace("&", "\\u0026").encode()


def history(seed: int, commits: int = 120) -> list[dict]:
    """Return records in the form of the replay vectors. Each seed enables a few kinds of fault."""
    chance = random.Random(seed)
    accidents = chance.sample(ACCIDENTS, chance.choice([1, 2, 4, len(ACCIDENTS)]))
    groups = [_Group(name, chance) for name in ("a", "b&c", "d")]
    written = []
    for group in groups:
        initial = {"topic": "t", "revision": 4, "offsets": group.items(group.offsets)}
        more = {"initial_offsets": [initial]} if chance.random() < 0.2 else {}
        if chance.random() < 0.9:
            written.append(group.lifecycle("group_registration", **more))
    for _ in range(commits):
        accident = chance.choice(accidents) if chance.random() < 0.08 else None
        written += chance.choice(groups).commit(accident)
    ends, records = [0] * 4, []
    for log, key, payload in written:
        if seed % 7 == 6 and chance.random() < 0.02:
            ends[log] = max(0, ends[log] - 3)
        records.append(
            {"partition": log, "offset": ends[log], "key": key, "payload": payload.decode()}
        )
        ends[log] += 1
    return records


def steady_commits(commits: int) -> list[dict]:
    """Group "a" commits offset 10 with revision 1 at second 1, offset 20 at second 2, and so on."""
    group = _Group("a", random.Random(0))
    log, key, payload = group.lifecycle("group_registration")
    records = [{"partition": log, "offset": 0, "key": key, "payload": payload.decode()}]
    for revision in range(1, commits + 1):
        document = {"version": 1, "type": "offset_snapshot", "group": "a", "topic": "t", "epoch": 1}
        document |= {"revision": revision, "offsets": group.items({0: 10 * revision})}
        payload = _compact({**document, "timestamp": f"2026-09-02T00:00:{revision:02}Z"})
        place = {"partition": group.log, "offset": revision - (log != group.log)}
        records.append({**place, "key": offset_key("a", "t"), "payload": payload.decode()})
    return records


def append(log_dir: Path, records: list[dict]) -> None:
    """Append records to a log directory, which is created if necessary."""
    folder, topic = log_dir / layout.INTERNAL_TOPIC, layout.INTERNAL_TOPIC
    if not log_dir.exists():
        folder.mkdir(parents=True)
        policy = topic_manifest.INTERNAL_POLICY
        internal = topic_manifest.TopicDefinition(topic, 1, 1, 4, 1, policy=policy)
        (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([internal]))
    for log in range(4):
        (folder / layout.segment_index(log, 0)).touch()
        with (folder / layout.segment_log(log, 0)).open("ab") as file:
            for item in (item for item in records if item["partition"] == log):
                fields = {"key": item["key"].encode(), "payload": item["payload"].encode()}
                body = record.Record(topic.encode(), log, item["offset"], **fields)
                file.write(record.encode_frame(body))
