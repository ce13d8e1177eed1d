"""Generate seeded logs and journals with transactions, for the tests of the replay.

Most transactions are ordinary commits. The rest have an *oddity*: an irregularity that another
writer or a fault could cause.
"""

import random
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import structs

from cursus import layout
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import control_record

TOPIC = "t"
PARTITIONS = 2
NOW = timestamps.from_unix_ns(1_790_000_000 * 10**9)
ODDITIES = (
    *("abort", "reuse", "unfinished", "other state", "no state", "no ID", "coordinator"),
    *("skip", "lone marker", "late record", "huge epoch"),
)
JOURNALS = ("behind", "expired", "forgotten", "committing", "open", "aborted")
LOSSES = ("retention", "zeros", "torn", "segment", "journal")


@dataclass
class History:
    """``logs`` has the records that a startup reaches in each partition."""

    logs: list[list[Record]] = field(default_factory=lambda: [[] for _ in range(PARTITIONS)])
    journal: dict[str, tj.Transaction] = field(default_factory=dict)


def write_history(log_dir: Path, seed: int, transactions: int = 150) -> History:
    """A seed allows only a few kinds of oddity, so that most directories can be started."""
    chance, history = random.Random(seed), History()
    past = _write_transactions(chance, history, transactions)
    kinds = chance.sample(JOURNALS, chance.choice([0, 1, 2]))
    for name, done in past.items():
        kind = chance.choice(kinds) if kinds and chance.random() < 0.4 else "committed"
        if kind != "forgotten":
            history.journal[name] = _state(
                chance.choice(done) if kind == "behind" else done[-1], kind
            )
    losses = chance.sample(LOSSES, chance.choice([0, 0, 1, 2]))
    (log_dir / TOPIC).mkdir(parents=True)
    declared = topic_manifest.TopicDefinition(TOPIC, 1, 1, PARTITIONS, 1)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([declared]))
    if "journal" in losses:
        history.journal.clear()
    else:
        frames = map(tj.encode_frame, history.journal.values())
        (log_dir / layout.JOURNAL).write_bytes(b"".join(frames))
    history.logs = [_write_log(log_dir / TOPIC, chance, log, losses) for log in history.logs]
    return history


def _write_transactions(chance, history, count) -> dict[str, list[list[Record]]]:
    """Fill the logs. Returns the staged records of each transaction of each ID."""
    oddities = chance.sample(ODDITIES, chance.choice([0, 1, 2, 4, len(ODDITIES)]))
    names = [f"id-{number}" for number in range(chance.choice([1, 4, 4, 40]))]
    at_once, past, pending = chance.choice([1, 1, 6]), {}, []
    for number in range(count):
        name, oddity = chance.choice(names), None
        if oddities and chance.random() < 0.06:
            oddity = chance.choice(oddities)
        done = past.setdefault(name, [])
        epoch = chance.choice(done)[0].epoch if oddity == "reuse" and done else len(done)
        staged, written = _transaction(chance, name, epoch, oddity)
        done.append(staged)
        pending.append(written)
        if chance.random() < 0.2:
            pending.append([Record(TOPIC.encode(), number % PARTITIONS, payload=b"plain")])
        while len(pending) >= (at_once if number < count - 1 else 1):
            record = (writer := chance.choice(pending)).pop(0)
            log = history.logs[record.partition]
            log.append(structs.replace(record, offset=len(log)))
            pending = [it for it in pending if it is not writer or writer]
    return past


def _transaction(chance, name, epoch, oddity) -> tuple[list[Record], list[Record]]:
    """The staged records, and all that is written to the logs."""
    staged, written = [], []
    for partition in chance.sample(range(PARTITIONS), chance.randint(1, PARTITIONS)):
        records = [
            Record(
                TOPIC.encode(),
                partition,
                producer_id=f"p-{name}".encode(),
                sequence=sequence,
                epoch=epoch,
                payload=b"%d" % chance.getrandbits(40),
                transactional_id=name.encode(),
                transaction_state=b"open",
            )
            for sequence in range(1, chance.randint(2, 5))
        ]
        staged += records
        written += _with_oddity(
            records, control_record.commit_marker(name, epoch, TOPIC, partition), oddity
        )
    return staged, written


def _with_oddity(records: list[Record], marker: Record, oddity: str | None) -> list[Record]:
    change, first = structs.replace, records[0]
    return {
        "abort": [
            *records,
            change(marker, transaction_marker=b"abort", transaction_state=b"aborted"),
        ],
        "unfinished": records,
        "other state": [change(first, transaction_state=b"aborted"), *records[1:], marker],
        "no state": [*records[1:], marker, change(first, transaction_state=b"")][
            :: 1 - first.epoch % 2 * 2
        ],
        "no ID": [change(first, transactional_id=b""), *records[1:], marker],
        "coordinator": [*records, change(marker, control_coordinator_epoch=marker.epoch + 1)],
        "skip": [first, *records[2:], marker],
        "lone marker": [marker],
        "late record": [*records[:-1], marker, records[-1]],
        "huge epoch": [change(it, epoch=it.epoch + (1 << 31)) for it in (*records, marker)],
    }.get(oddity or "", [*records, marker])


def _state(staged: list[Record], kind: str) -> tj.Transaction:
    first = staged[0]
    messages = [
        tj.StagedRecord(
            TOPIC,
            record.partition,
            tj.Message(
                producer_id=record.producer_id.decode(),
                sequence=record.sequence,
                payload=record.payload.decode(),
                epoch=record.epoch,
                transactional_id=record.transactional_id.decode(),
                transaction_state="open",
            ),
        )
        for record in staged
    ]
    return tj.Transaction(
        id=first.transactional_id.decode(),
        producer=first.producer_id.decode(),
        epoch=first.epoch,
        revision=7,
        state=kind if kind in {"committing", "open", "aborted"} else "committed",
        messages=[] if kind in {"expired", "aborted"} else messages,
        expired=kind == "expired",
        created_at=NOW,
        updated_at=NOW,
    )


def _write_log(folder: Path, chance, log: list[Record], losses) -> list[Record]:
    """Write segments of a few or of many records. Returns the records that can be reached."""
    segments, at = [], 0
    while at < len(log):
        size = chance.choice([3, 40, 90, 90, 400])
        segments.append(log[at : at + size])
        at += size
    if "retention" in losses:
        del segments[: chance.randrange(len(segments))]
    if "segment" in losses and len(segments) > 2:
        del segments[chance.randrange(1, len(segments) - 1)]
    zeroed, reached = chance.choice(segments) if "zeros" in losses else None, []
    for records in segments:
        frames, kept = [encode_frame(it) for it in records], len(records)
        if records is zeroed:
            kept = chance.randrange(kept)
            frames[kept] = bytes(len(frames[kept]))
        elif "torn" in losses and records is segments[-1]:
            kept = chance.randrange(max(kept - 6, 0), kept)
            frames[kept:] = [frames[kept][:30]]
        place = (records[0].partition, records[0].offset)
        (folder / layout.segment_log(*place)).write_bytes(b"".join(frames))
        (folder / layout.segment_index(*place)).touch()
        reached += records[:kept]
    return reached
