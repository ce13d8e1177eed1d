"""Invariants for ``campaign.py``: a salvage saves only real records, and reports visible losses.

The checks read the salvaged files as plain JSON, and compare them with the ledger, the verdict and
what a broker serves.
"""

import json
import re
import struct
from collections import Counter
from pathlib import Path

from msgspec.structs import replace

from campaigns.incidents.exemptions import InSalvage
from campaigns.incidents.history import PARTITIONS
from campaigns.incidents.stores import is_checked, read_recorded_start
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.partition.fetch import fetch
from cursus.formats.record import decode

MANIFEST = "__topic_metadata.json"


def lines_in(folder: Path) -> dict:
    """The lines of a folder in the form of the ledger."""
    found = {}
    for path in sorted(folder.glob("*.jsonl")):
        for line in map(json.loads, path.read_bytes().splitlines()):
            key, value = line.get("key", "").encode(), line["value"].encode()
            entry = (line["topic"], line["partition"], key, value, line.get("aggregate_version", 0))
            assert entry not in found or b"\0" in value, f"saved twice: {line}"
            found[entry] = line.get("offset")
    return found


def served_from(root: Path) -> dict | None:
    """What a broker serves to a read-committed consumer, or ``None`` if it refuses to start."""
    with BlockingRuntime.start(str(root)) as runtime:
        storage = runtime.storage
        if storage is None:
            return None
        return {
            (*where, record.key, record.payload, record.aggregate_version): record.offset
            for where in storage.partitions
            if where[0] != "__consumer_offsets"
            for record in consume_all(storage, where)
        }


def consume_all(storage, where):
    partition = storage.inner.topics.partition(*where)
    offset, options = partition.log.log_start, {"max_records": 10_000, "max_bytes": 1 << 20}
    while True:
        got = storage.run(
            fetch(partition, offset, storage.inner.decision, committed=True, **options)
        )
        if not got.records:
            return
        data, at, offset = b"".join(bytes(run.data) for run in got.runs), 0, got.next
        while at < len(data):
            end = at + 4 + int.from_bytes(data[at : at + 4])
            yield decode(data, at + 4, end)
            at = end


def good_records_were_acknowledged(incident, saved, snapshots):
    ledger = incident.history.ledger
    for entry, offset in saved.items():
        true = entry in ledger and ledger[entry] in {None, offset}
        assert true or InSalvage.ZEROED_VALUE.applies(_undetectable(incident, entry, offset)), (
            f"invented: {offset} {entry}"
        )
    for entry in snapshots.keys() - incident.history.snapshots:
        assert InSalvage.ZEROED_SNAPSHOT.applies(b"\0" in entry[3]), f"invented snapshot: {entry}"
        assert not any(entry[3] + bytes(14) in data for data, _ in incident.files.values()), entry


def _has_checksum(incident, entry, offset):
    files = {name: it for name, it in incident.files.items() if name not in incident.unreadable}
    logs = (it for it in incident.zeroed if it.startswith(f"{entry[0]}/partition_{entry[1]}_"))
    return any(is_checked(files, log, offset) for log in logs if log.endswith(".log"))


def _undetectable(incident, entry, offset):
    """Did the zeros end inside the record? This is "Record value" of docs/recovery-contract.md."""
    if _has_checksum(incident, entry, offset):
        return False
    topic = entry[0].encode()
    head = b"CDM2" + struct.pack(f">H{len(topic)}sIQ", len(topic), topic, entry[1], offset)
    for name in incident.zeroed & incident.files.keys():
        data = incident.files[name][0]
        if (at := data.find(head)) >= 0 and b"\0" in entry[2] + entry[3]:
            after = data[at + 80 + len(topic) + len(entry[2] + entry[3]) :]
            return len(after) < 40 or any(after[:40])
    return False


def visible_losses_are_reported(incident, healthy, saved, complete):
    """``healthy`` is what the broker served before. ``complete`` tells it for each partition."""
    files = incident.files
    offsets = {(*entry[:2], offset) for entry, offset in saved.items()}
    for where in PARTITIONS:
        if where not in complete:
            declared = f'"{where[0]}"'.encode() in files.get(MANIFEST, [b""])[0]
            assert not (declared and all(complete.values())), f"{where} is not mentioned"
    for entry, offset in healthy.items():
        if entry not in saved and (*entry[:2], offset) not in offsets and complete.get(entry[:2]):
            is_hidden = not _shown(incident, *entry[:2], offset)
            assert InSalvage.INVISIBLE_LOSS.applies(is_hidden), (
                f"lost in silence: {entry[:2]} {offset}"
            )


def _shown(incident, topic, partition, offset):
    """Do the file names and the checkpoints prove that the offset should have a record?"""
    files, stem = incident.files, f"{topic}/partition_{partition}"
    named = (re.fullmatch(rf"{stem}_segment_(\d+)\..*", name) for name in files)
    bases = {int(match[1]) for match in named if match and not re.search("compacted|crc", match[0])}
    if not any(name.startswith(stem) and name.endswith(".log") for name in files):
        return True
    if offset < min(bases):
        # Retention never applies to two of the topics, so they need no start record.
        return topic in {"prices", "carts"} or read_recorded_start(files, stem) is not None
    log = f"{stem}_segment_{max(base for base in bases if base <= offset):020}.log"
    if log not in files:
        return True
    if f"{log}.compacted-{files[log][1]}" in files:
        return False
    hwm = files.get(f"{stem}.hwm", [b""])[0].strip()
    return offset < max(*bases, int(hwm) if hwm.isdigit() else 0)


def a_loss_is_not_called_clean(incident, found, headline, doubtful):
    """The one exception is `record value`: only a salvage compares values with the journal."""
    changed = [entry for entry, offset in doubtful.items() if offset is not None]
    zeroed = changed and all(b"\0" in entry[3] for entry in changed)
    zeroed = zeroed and not any(_has_checksum(incident, it, doubtful[it]) for it in changed)
    # The journal's copy of such a record has no offset, and adds one problem to its partition.
    copies = Counter(entry[:2] for entry, offset in doubtful.items() if offset is None)
    zeroed = zeroed and copies <= Counter(entry[:2] for entry in changed)
    signs = []
    for item in found:
        problems = item.problems[1:] if copies[item.topic, item.partition] else item.problems
        if not replace(item, doubtful=0, problems=problems).complete:
            signs.append(item)
    if "CLEAN" in headline:
        assert InSalvage.ZEROED_BUT_CLEAN.applies(zeroed and not signs), f"called clean: {signs}"


def a_broker_serves_nothing_more(served, saved):
    assert not served.keys() - saved.keys(), f"not saved: {served.keys() - saved.keys()}"
