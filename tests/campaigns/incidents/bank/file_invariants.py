"""What must hold for a salvage's file of incomplete transactions. Functions yield violations.

An application's team repairs its books from this file alone. So a record in the wrong list is
booked twice, or never.
"""

import json
from collections import Counter
from pathlib import Path

from campaigns.incidents.application import Entry
from campaigns.incidents.bank.application import GROUP
from campaigns.incidents.bank.invariants import label, name_of, partition_of

FILE_NAME = "incomplete-transactions.ndjson"


def check_file(truth, delivered, folder: Path):
    """Compare the file of the salvage in ``folder`` with its report, and with the ledger."""
    listed = json.loads((folder / "salvage.json").read_text())["incomplete_transactions"]
    if not (folder / FILE_NAME).exists():
        if _select_named(listed):
            yield f"the report names transactions, but there is no {FILE_NAME}"
        return
    lines = _read_lines(folder)
    yield from the_file_agrees_with_the_report(lines, listed)
    for line in _select_named(lines):
        commit = truth.find_commit(name_of(line))
        yield from each_record_is_in_the_right_list(truth, set(delivered), commit, line)
        yield from the_consumer_offsets_are_the_committed_ones(truth, commit, line)
        yield from nothing_that_a_backup_made_whole_is_listed(truth, set(delivered), commit, line)


def the_steps_write_the_file(folders, listed):
    """``folders`` are the salvages of the printed steps, and ``listed`` is the verdict's list."""
    lines = [line for it in folders if (it / FILE_NAME).exists() for line in _read_lines(it)]
    if omitted := {*map(name_of, _select_named(listed))} - {*map(name_of, lines)}:
        yield f"no step writes an {FILE_NAME} with the verdict's {sorted(omitted)}"


def the_file_agrees_with_the_report(lines, listed):
    named, rows = _select_named(lines), _select_named(listed)
    if repeated := [name for name, times in Counter(map(name_of, named)).items() if times > 1]:
        yield f"the file has several lines for {repeated}"
    in_file = {(name_of(it), partition_of(at)) for it in named for at in it["damaged_partitions"]}
    if differing := in_file ^ {(name_of(row), partition_of(row)) for row in rows}:
        yield f"the file and the report differ in {sorted(differing)}"
    certain = {name_of(row) for row in rows if row["certainty"] == "certain"}
    for line in named:
        if line["certainty"] != ("certain" if name_of(line) in certain else "possible"):
            yield f"the file calls {name_of(line)} {line['certainty']}, unlike the report"
    ending = [(line["transactional_id"], line["certainty"]) for line in lines[len(named) :]]
    if ending != [(None, "unknown")] * (len(rows) < len(listed)):
        yield "the file must end with one unknown line if the report has such an entry, else not"


def each_record_is_in_the_right_list(truth, delivered, commit, line):
    """A name that no current commit has must come without records."""
    entries = set(commit.entries)
    undecided = (entries - delivered) & truth.intact.offsets.keys()
    lost = entries - delivered - undecided
    # The journal may also have what an earlier incident has cost.
    due = lost.intersection(truth.before.records)
    copies = {entry for entry in due if truth.has_copies(commit, entry[:2])}
    if copies and truth.may_be_abandoned(commit):
        copies.difference_update(map(_to_entry, line["doubtful_records"]))
    for field, required, allowed in (
        ("surviving_records", entries & delivered, entries & delivered),
        ("undecided_records", undecided, undecided),
        ("lost_records", copies, lost),
    ):
        found = list(map(_to_entry, line[field]))
        if wrong := set(found) - allowed:
            yield f"the {field} of {commit.name} wrongly have {label(wrong)}"
        if omitted := required.difference(found):
            yield f"the {field} of {commit.name} omit {label(omitted)}"
        if len(found) > len(set(found)):
            yield f"the {field} of {commit.name} have a record twice"


def _to_entry(record):
    return Entry(*partition_of(record), record.get("key", ""), record["value"])


def the_consumer_offsets_are_the_committed_ones(truth, commit, line):
    """They come from the same frame as the lost records. A new life of ``orders`` removes them."""
    found = [(it["group"], *partition_of(it), it["offset"]) for it in line["consumer_offsets"]]
    committed = [(GROUP, "orders", 0, commit.consumer_offset)] if commit.consumer_offset else []
    is_due = line["lost_records"] and "orders" not in truth.ledger.renewed_topics
    if found != committed and (found or is_due):
        yield f"the consumer_offsets of {commit.name} are {found}, and not {committed}"


def nothing_that_a_backup_made_whole_is_listed(truth, delivered, commit, line):
    for partition in map(partition_of, line["damaged_partitions"]):
        entries = {entry for entry in commit.entries if entry[:2] == partition}
        if entries - truth.intact.offsets.keys() and entries <= delivered & truth.in_backup:
            yield f"the file has {commit.name}, which the backup has made whole in {partition}"


def _read_lines(folder):
    return [json.loads(line) for line in (folder / FILE_NAME).read_text().splitlines()]


def _select_named(rows):
    return [row for row in rows if row["certainty"] != "unknown"]
