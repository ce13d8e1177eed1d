"""Invariants for ``advice.py``: an offset names the same record as before, or nothing.

They also check when ``cursus repair`` asks for consent, and that no alarm outlasts it. Each yields
a message for each violation. ``KeptOffsets`` has the limits of the promise.
"""

import hashlib
import json
import re
import sqlite3
from contextlib import closing

from campaigns.incidents.exemptions import KeptOffsets
from campaigns.incidents.stores import is_checked
from cursus.formats.record import decode

_RETENTION = "retention deletes records that these groups have not read"


def summarise_survivors(outcome) -> str:
    """Return what is equal for two releases if the same records survive, at whatever offsets."""
    digest = hashlib.sha256(repr(sorted(map(tuple, outcome.served))).encode()).hexdigest()
    return f"{len(outcome.served)} {digest[:16]}"


def _is_translated(operator):
    return bool(operator.recovered) and not operator.recovered.keeps_offsets


def no_record_moves(scenario, outcome, operator, counts):
    if _is_translated(operator):
        if not KeptOffsets.NO_MANIFEST.applies(
            not (scenario.traces.has_manifest() or scenario.copies)
        ):
            yield "the steps change the offsets, although a manifest exists"
        return
    old = {}
    for ledger in (*(it.ledger for it in scenario.days.stops), scenario.older, scenario.ledger):
        old |= ledger.records
    if scenario.restart:  # it has finished a commit after the gap, and chosen those offsets
        written = scenario.restart.finished_records
        old |= {it: decode(scenario.frames[it.value][4:]).offset for it in written}
    known = old.keys() & outcome.offsets.keys()
    counts["surviving records whose offset was compared"] += len(known)
    moved = {it for it in known if outcome.offsets[it] != old[it]}
    in_logs = {it for copy in scenario.copies for it in copy.ledger.records}
    redone = {it for it in scenario.traces.absent() if scenario.traces.is_due(it)} - in_logs
    redone = {it for it in redone if not _has_checksum(scenario.files, it, old[it])}
    beyond_all = (it for it in moved & redone if outcome.offsets[it] > max(old.values()))
    moved = KeptOffsets.REWRITTEN_COMMIT.subtract(moved, beyond_all)
    restored = (it for it in moved if it.topic in scenario.wanted_back)
    if moved := KeptOffsets.RESTORED_ORPHAN.subtract(moved, restored):
        counts["surviving records that have MOVED"] += len(moved)
        first = min(moved)
        yield f"{len(moved)} records move, such as {first} to offset {outcome.offsets[first]}"


def _has_checksum(files, entry, offset):
    """Has a checksum file survived that proves the offset of this record?"""
    prefix = f"{entry.topic}/partition_{entry.partition}_segment_"
    bases = (name[-24:-4] for name in files if re.fullmatch(rf"{prefix}\d{{20}}\.crc", name))
    return any(is_checked(files, f"{prefix}{base}.log", offset) for base in bases)


def read_lost_offsets(operator):
    """Return the ranges that SQL shows as given up, if the operator has accepted a loss."""
    if not operator.refusal:
        return []  # then nothing may be lost, which another invariant checks
    operator.run("inspect-db build logs --config cursus.json -o lost.db")
    with closing(sqlite3.connect(operator.work / "lost.db")) as database:
        columns = "topic, partition, first_offset, last_offset"
        return database.execute(f"SELECT {columns} FROM lost_offsets").fetchall()


def each_lost_offset_stays_empty(scenario, outcome, operator, listed, counts):
    """A repair asks before it gives up a record, lists its offset, and lets nothing reuse it."""
    if not operator.has_repaired:
        return
    taken = {(*entry[:2], at) for entry, at in outcome.offsets.items()}
    for entry in sorted(scenario.ledger.records.keys() - outcome.offsets.keys()):
        where, at = entry[:2], scenario.ledger.records[entry]
        is_hidden = entry in scenario.hidden.records
        if any(row[:2] == where and row[2] <= at <= row[3] for row in listed):
            counts["lost records that SQL lists"] += 1
            continue
        if KeptOffsets.BEFORE_A_TRUNCATION.applies(scenario.revived and entry.topic == "offers"):
            continue
        if (*where, at) in taken:  # the other record has not moved, so it had this offset too
            KeptOffsets.REUSED_BEFORE.applies()
            continue
        if at >= outcome.ends.get(where, 0):
            if KeptOffsets.UNSEEN_END.applies(is_hidden or not scenario.traces.shows_loss(*where)):
                continue
            yield f"new records will get the lost offsets of {where}"
        elif KeptOffsets.UNSEEN_LOSS.applies(is_hidden):
            continue
        elif operator.refusal:
            yield f"lost_offsets lacks offsets of {where}"
        if not operator.refusal:
            yield f"the repair loses records of {where} without --accept-loss"


def consent_is_asked_only_for_a_loss(scenario, outcome, operator):
    """After a harmless accident, the files prove that nothing is lost."""
    if not operator.refusal:
        return
    text = " ".join(operator.refusal.split())
    missing = operator.recovered.report["missing"] if operator.recovered else ()
    if unlisted := [it["text"] for it in missing if it["text"] not in text]:
        yield f"the repair asks for consent without listing this loss: {unlisted[0]}"
    is_harmless = all(it.harmless for it in scenario.accidents) and not scenario.changes
    has_all = scenario.ledger.records.keys() <= outcome.offsets.keys()
    has_settings = scenario.traces.has_manifest()
    if not (is_harmless and has_all and has_settings) or is_about_retention(scenario, text):
        return
    # After a translation or a deletion, a backup shares no record with the directory's topic.
    is_unrelated = scenario.earlier or scenario.emptied
    details = [detail for it in missing for detail in it["details"]]
    is_about_backups = details and all(it.startswith(f"{operator.work}/backup") for it in details)
    if not KeptOffsets.UNRELATED_BACKUP.applies(is_unrelated and is_about_backups):
        yield f"the repair demands --accept-loss, although nothing is lost: {text[:600]}"


def is_about_retention(scenario, refusal):
    """Does the repair ask because of unread records, in topics that do have a reason to expire?"""
    topics = re.findall(r"\w+: offsets? [\d, to]+ of (\w+)/", refusal.partition(_RETENTION)[2])
    limits = (scenario.ledger.settings.get(it, {}).keys() for it in topics)
    have_limits = all(it & {"retention_bytes", "retention_hours"} for it in limits)
    return KeptOffsets.UNREAD_EXPIRES.applies(topics and (scenario.days.aged or have_limits))


def the_alarm_ends(scenario, operator):
    """After a repair, the verdict is clean. No backup makes it ask for another one."""
    if not operator.has_repaired:
        return
    alone = "logs --config cursus.json --no-backups"
    for evidence in (alone, operator.evidence)[: 1 + bool(operator.backups)]:
        verdict = json.loads(operator.run(f"inspect-db verdict {evidence} --json", (0, 3, 4, 5)))
        if verdict["verdict"] == "starts_clean" and verdict["remedy"] == "none":
            continue
        is_about_a_copy = evidence != alone and verdict["remedy"] == "none"
        # Such a repair only restores the older directory, so this alarm is true, and must stay.
        is_older = is_about_a_copy and scenario.older.records and not operator.recovered
        if KeptOffsets.STILL_OLDER.applies(is_older and not verdict["incidents"]):
            continue
        if not KeptOffsets.BACKUP_DIFFERS.applies(is_about_a_copy and _may_differ(scenario)):
            texts = [it["text"] for it in (*verdict["incidents"], *verdict["offers"])]
            yield (
                f"after the repair, the verdict on {evidence} is {verdict['verdict']}, "
                f"with the remedy {verdict['remedy']}: {texts[:2]}"
            )
            return


def _may_differ(scenario):
    """Has a backup records of another history, or bytes between which no checksum decides?"""
    is_other = any(it.names[0] in {"another history", "on purpose"} for it in scenario.accidents)
    is_unchecked = any(not it.is_checked for it in scenario.changes)
    return is_other or is_unchecked or bool(scenario.earlier) or "and published" in scenario.story


def the_next_backup_passes(scenario, operator, counts):
    """The series or the live copy goes on without any step."""
    if operator.finds_backups and operator.has_repaired:
        counts[f"backups after a repair: {scenario.configured}"] += 1
        operator.back_up_to_copies(scenario.configured)
