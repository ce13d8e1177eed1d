"""Invariants for ``advice.py``: records that differ from a backup are reported and restored.

A *witness* is a backup that shows what a record originally was. Each invariant yields a message for
each violation.

The expected results come from the bytes of the directory and of the backups, and from the ledger.
"""

import hashlib
import json
import os
import re
import shlex
from dataclasses import replace

from campaigns.incidents.exemptions import InAdvice
from campaigns.incidents.history import copy_of
from campaigns.incidents.witnesses import records_in
from cursus import layout


def _place(change):
    return *change.entry[:2], change.good.offset


def _content(record):
    """What a recovery keeps of a record."""
    return record.topic, record.partition, record.key, record.payload, record.event_type


def _contents_of(logs):
    return set(map(_content, records_in(copy_of(logs)).values()))


class Witnesses:
    """The versions of each changed record in the directory and in the backups of its history."""

    def __init__(self, scenario):
        self.scenario, self.changes = scenario, scenario.changes
        logs = [scenario.files, *scenario.backups] if self.changes else [{}]
        self.own, *self.copies = map(records_in, logs)

    def others(self, change):
        """Each backup that has the record, with its files."""
        place, pairs = _place(change), zip(self.copies, self.scenario.backups, strict=True)
        return [it for it in pairs if it[0].get(place) in {change.good, change.bad}]

    def differs(self, change):
        place = _place(change)
        return any(records[place] != self.own[place] for records, _ in self.others(change))

    def is_between_equals(self, change):
        """Has a backup that differs a later record that is equal, and no marker?"""
        place = _place(change)
        return any(
            key[:2] == place[:2] and key > place and self.own.get(key) == it and not it.is_control
            for records, _ in self.others(change)
            if records[place] != self.own[place]
            for key, it in records.items()
        )

    def has_ambiguous_tail(self, topic):
        """Does the last record that a backup shares differ, and does no file show why?

        A topic that was put back, and then got a similar record, leaves the same bytes. So groups
        must go back to that record.
        """
        return any(
            change.entry.topic == topic
            and not change.is_checked
            and self.differs(change)
            and not self.is_between_equals(change)
            and not self._fails_checksum(change)
            for change in self.changes
        )

    def _fails_checksum(self, change):
        for _, files in self.others(change):
            if layout.CHECKSUM_LIST in files and change.path in files:
                digest = hashlib.sha256(
                    files[change.path][0].ljust(files[change.path][1], bytes(1))
                )
                if digest.hexdigest().encode() not in files[layout.CHECKSUM_LIST][0]:
                    return True
        return False

    def is_in_last_transaction(self, change):
        """The journal keeps the records of the last transaction of each transactional ID."""
        name = change.good.transactional_id
        epochs = (it.epoch for it in self.own.values() if it.transactional_id == name)
        return bool(name) and change.good.epoch == max(epochs)

    def choice(self, change):
        """Do the rules take the backup's record? ``None`` if they permit both answers."""
        place, others = _place(change), self.others(change)
        versions = {records[place] for records, _ in others}
        if change.is_checked:
            return self.own[place] == change.bad and change.good in versions
        sealed = [layout.CHECKSUM_LIST in files for _, files in others]
        rotten = self.scenario.has_rotten_backup
        if versions == {change.good} != {self.own[place]} and self.is_in_last_transaction(change):
            return None  # the journal has a checksum for this record, unless it is damaged too
        if versions != {change.good, change.bad} - {self.own[place]} or not any(sealed):
            return False
        if change.bad in versions:
            # Only checksums that were computed from the wrong bytes can mislead.
            return False if change.zeroed or rotten else None
        return True if all(sealed) and self.is_between_equals(change) and not rotten else None


def each_difference_is_reported(witnesses, verdict, operator, counts):
    """Only a difference at the end of a backup may be taken for another history."""
    listed = {(it["topic"], it["partition"], it["offset"]): it for it in verdict["differences"]}
    due = {_place(it): it for it in witnesses.changes if witnesses.differs(it)}
    InAdvice.NO_WITNESS.applies(
        any(not it.is_checked and _place(it) not in due for it in witnesses.changes)
    )
    reported = {it["path"] for it in verdict["findings"] if it["code"] == "record_changed"}
    for change in witnesses.changes:
        is_due = change.is_checked and witnesses.own[_place(change)] == change.bad
        if is_due and change.path not in reported:
            yield f"the changed record {_place(change)} has no finding"
    for place, change in due.items():
        counts["differences"] += 1
        if (found := listed.get(place)) is None:
            offered = any(it["topic"] in {None, place[0]} for it in verdict["offers"])
            is_last = not witnesses.is_between_equals(change)
            if not InAdvice.DIFFERENCE_AT_THE_END.applies(
                is_last and offered and not change.is_checked
            ):
                yield f"the difference at {place} is not reported"
            continue
        if (found["path"], found["position"]) != (change.path, change.position):
            yield f"the difference at {change.path}:{change.position} is reported as {found}"
        choice = witnesses.choice(change)
        if not InAdvice.EITHER_VERSION.applies(choice is None) and choice != found["replaced"]:
            yield f"the rules choose otherwise at {place}: {found}"
    # Zeroed sectors can end inside a value, and then they are a true difference.
    zeroed = {it.story.split()[1] for it in witnesses.scenario.accidents if "zeroed" in it.story}
    # The journal's copy of a checked record differs from it too.
    known = {*due, *map(_place, witnesses.scenario.uncopied)}
    further = (it for at, it in listed.items() if at not in known)
    if false := [it for it in further if not InAdvice.ZEROED_FILE.applies(it["path"] in zeroed)]:
        yield f"reports a difference in a record that has not changed: {false[0]}"
    # A checksum proves that the directory is right, so only the backup is in doubt.
    proven = {at for at, it in due.items() if it.is_checked and witnesses.own[at] == it.good}
    if listed.keys() - proven or verdict["lost_keys"]:
        operator.run(f"inspect-db verdict {operator.evidence}", (4, 5))


def each_lost_key_is_reported(scenario, verdict):
    due = {entry.key for entry in scenario.lost_keys}
    found = sum(item["keys"] for item in verdict["lost_keys"])
    counted = any(row["topic"] == "tariffs" for row in verdict["impact"])
    if due and not (found or counted):
        yield f"the loss of the keys {sorted(due)} is not reported"
    if found and not scenario.traces.absent():
        yield f"reports lost keys, but none is lost: {verdict['lost_keys'][0]}"


def no_healthy_directory_is_called_damaged(scenario, verdict):
    if all(accident.names[0] in {"healthy", "on purpose"} for accident in scenario.accidents):
        reported = {
            name: verdict[name] for name in ("incidents", "impact", "differences", "lost_keys")
        }
        # A backup from before a recovery is another log, whose records cannot be compared.
        if any(reported.values()) or (verdict["data_may_be_missing"] and not scenario.earlier):
            yield f"calls a healthy directory damaged: {reported}"


def the_chosen_records_are_served(witnesses, verdict, operator, counts):
    """Judge the directory after the steps. A salvage or an archive keeps a replaced record."""
    if not witnesses.changes:
        return
    listed = {(it["topic"], it["partition"], it["offset"]): it for it in verdict["differences"]}
    found = _contents_of(operator.logs)
    kept = {
        (line["topic"], line["partition"], line["offset"])
        for path in operator.work.glob("**/replaced/*.jsonl")
        for line in map(json.loads, path.read_text().splitlines())
    }
    archives = ("logs*-damaged", "cursus-repairs/logs", "cursus-repairs/logs/*/damaged")
    paths = (path for pattern in archives for path in operator.work.glob(pattern))
    archived = {it for path in paths for it in _contents_of(path)}
    for change in witnesses.changes:
        place = _place(change)
        replaced = place in listed and listed[place]["replaced"]
        had, versions = witnesses.own[place], {change.good, change.bad}
        if change in witnesses.scenario.uncopied:
            if _content(change.bad) in found:
                yield f"the way out serves the changed record {place}"
            counts["changed records left out"] += _content(change.good) not in found
            continue
        (due,) = versions - {had} if replaced else {had}
        due = change.good if change.is_checked else due
        if {it for it in versions if _content(it) in found} != {due}:
            yield f"the way out does not serve the {'other' if replaced else 'own'} {place}"
        if replaced and place not in kept and _content(had) not in archived:
            yield f"no salvage or archive keeps the replaced record {place}"
        if replaced:
            counts["good records replaced" if had == change.good else "records restored"] += 1
        elif place in listed:
            counts[f"{'good' if had == change.good else 'changed'} records reported and kept"] += 1


def as_written(scenario, outcome, logs):
    """Return the outcome with the changed records as first written, to compare with the ledger."""
    unchecked = [it for it in scenario.changes if not it.is_checked]
    written = {it.changed_entry: it.entry for it in unchecked}

    def restore(entries):
        return [written.get(entry, entry) for entry in entries]

    received = {group: restore(entries) for group, entries in outcome.received.items()}
    found = _contents_of(logs) if written else ()
    changed = frozenset(it.entry for it in unchecked if _content(it.bad) in found)
    InAdvice.CHANGED_RECORD_SERVED.applies(changed)
    served, received = restore(outcome.served), outcome.received | received
    offsets = {written.get(entry, entry): at for entry, at in outcome.offsets.items()}
    return replace(outcome, served=served, received=received, changed=changed, offsets=offsets)


def no_offer_repeats_the_steps(scenario, verdict, operator, outcome):
    """An offer of records must have one that the broker neither serves nor has let expire."""
    names = map(os.path.basename, operator.backups)
    ledgers = dict(zip(names, (copy.ledger for copy in scenario.named), strict=True))
    differing = {change.entry.topic for change in scenario.changes}
    for offer in verdict["offers"]:
        if offer["kind"] != "more_records" or offer["topic"] in differing:
            continue
        # The name of an archive continues with the path of the log directory inside it.
        (ledger,) = (ledgers[name] for name in offer["copy"].split(os.sep) if name in ledgers)
        lacking = {it for it in ledger.records if it.topic == offer["topic"]} - {*outcome.served}
        doubts = ("No broker has recorded why", "deleted topic")
        undecided = any(it in offer["text"] for it in doubts)
        # An older directory has not let expire what the ledger has removed since.
        known = scenario.older if scenario.older.records else scenario.ledger
        if not lacking or (lacking <= known.removed and not undecided):
            yield f"offers records that the steps bring back, or that have expired: {offer['text']}"


def lost_compaction_is_announced(scenario, verdict, operator):
    if operator.recovered and "compact" in scenario.ledger.settings["tariffs"]["cleanup_policy"]:
        topics = {it["name"]: it["policy"] for it in operator.recovered.definitions}
        reported = (
            it["text"] for part in ("incidents", "way_out", "offers") for it in verdict[part]
        )
        warned = any("tariffs" in text and re.search("compact", text) for text in reported)
        if not warned and "compact" not in topics.get("tariffs", {}).get(
            "cleanup_policy", "compact"
        ):
            yield "the verdict does not say that tariffs is no longer compacted"


def restore_orphans(scenario, verdict, operator):
    """Do what the step that saves an orphan tells the operator to do."""
    for step in verdict["way_out"] if scenario.wanted_back else ():
        if "run `cursus restore` on the saved directory" in step["text"]:
            words = shlex.split(step["command"])
            restore = f"cursus restore {shlex.quote(words[words.index('-o') + 1])} --execute"
            try:
                operator.run("systemctl start cursus")
                operator.run(restore)
            finally:
                operator.run("systemctl stop cursus")


def wanted_orphans_come_back(scenario, outcome):
    due = {entry for entry in scenario.ledger.records if entry.topic in scenario.wanted_back}
    if lost := due - set(outcome.served):
        yield f"the printed steps do not bring back {len(lost)} records of the orphan"
