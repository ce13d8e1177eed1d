"""Generate a partition with interleaved, aborted and unfinished transactions.

The salvage and partition tests use it to check which records a consumer may see.
"""

import time

from msgspec.structs import replace

from cursus import layout
from cursus.formats import timestamps
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import control_record

TOPIC = "orders"
_NAMES = ["a", "b", "writer-with-a-longer-name"]


def history(random, steps, *, reuse=True, finish=True):
    """The records of a log. With ``reuse``, an ID may use an epoch for several transactions."""
    records, epochs, begun = [], dict.fromkeys(_NAMES, 0), set()
    sequences = dict.fromkeys(_NAMES, 0)

    def end(name):
        marker = control_record.commit_marker(name, epochs[name], TOPIC, 0)
        if random.random() < 0.15:
            marker = replace(marker, transaction_marker=b"abort", transaction_state=b"aborted")
        if finish or random.random() < 0.97:
            records.append(marker)
        begun.discard(name)
        if not reuse or random.random() < 0.9:
            epochs[name], sequences[name] = epochs[name] + 1, 0

    for step in range(steps):
        name, chance = random.choice(_NAMES), random.random()
        record = Record(payload=b"value-%d" % step, key=b"key-%d" % (step % 5))
        if chance < 0.1:
            records.append(record)
        elif chance < 0.4 and name in begun:
            end(name)
        else:
            begun.add(name)
            sequences[name] += 1
            odd = random.choice([b"", b"committed", b"aborted"])
            records.append(
                replace(
                    record,
                    producer_id=name.encode(),
                    sequence=sequences[name],
                    epoch=epochs[name],
                    transactional_id=name.encode(),
                    transaction_state=odd if random.random() < 0.01 else b"open",
                )
            )
    for name in sorted(begun) if finish else ():
        end(name)
    return [replace(it, topic=TOPIC.encode(), offset=at) for at, it in enumerate(records)]


def write(log_dir, records, bases=(0,), journal=()):
    """Write a log directory with a segment for each of ``bases``. Return the paths of these."""
    folder = log_dir / TOPIC
    folder.mkdir(parents=True)
    declared = topic_manifest.TopicDefinition(TOPIC, 1, 1, 1, 1)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([declared]))
    (folder / layout.hwm_file_name(0)).write_bytes(checkpoints.encode_hwm(len(records)))
    paths = [folder / layout.segment_log(0, base) for base in bases]
    for path, base, stop in zip(paths, bases, [*bases[1:], len(records)], strict=True):
        path.write_bytes(b"".join(map(encode_frame, records[base:stop])))
    if journal:
        (log_dir / layout.JOURNAL).write_bytes(b"".join(map(tj.encode_frame, journal)))
    return paths


def journal(random, records, states):
    """For each ID, one of its transactions in one of ``states``."""
    now = timestamps.from_unix_ns(time.time_ns())
    found, times = [], {"created_at": now, "updated_at": now}
    for name in _NAMES:
        own = [it for it in records if it.transactional_id == name.encode() and not it.is_control]
        epoch = (own[-1] if random.random() < 0.9 else random.choice(own)).epoch
        staged = {it.sequence: _staged(it) for it in own if it.epoch == epoch}
        first = tj.Transaction(name, producer=name, epoch=epoch, revision=1, **times)
        found.append(replace(first, state=random.choice(states), messages=list(staged.values())))
    return found


def _staged(record):
    message = tj.Message(
        producer_id=record.producer_id.decode(),
        sequence=record.sequence,
        payload=record.payload.decode(),
        key=record.key.decode(),
        epoch=record.epoch,
        transactional_id=record.transactional_id.decode(),
        transaction_state="open",
    )
    return tj.StagedRecord(TOPIC, 0, message)


def markers_after(records, record):
    """The kinds of the later markers with the ID and epoch of ``record``."""
    key = record.transactional_id, record.epoch
    later = (it for it in records if it.offset > record.offset and it.transaction_marker)
    return [it.transaction_marker for it in later if (it.transactional_id, it.epoch) == key]
