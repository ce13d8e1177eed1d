"""What must hold for the bank after an incident. Each function yields its violations.

``delivered`` is what consumers read after the recovery steps, or what a salvage has saved.
``listed`` is a list ``incomplete_transactions``.
"""

import re
from collections import Counter
from dataclasses import replace

from campaigns.incidents import restarts
from campaigns.incidents.advice_invariants import LOST, bounds
from campaigns.incidents.exemptions import InBank


def name_of(row):
    return row["transactional_id"], row["epoch"]


def partition_of(row):
    return row["topic"], row["partition"]


def _is_partial(commit, delivered):
    return 0 < len(set(commit.entries).intersection(delivered)) < len(commit.entries)


def label(entries):
    return sorted(f"{it.value.partition('/')[0]} in partition {it.partition}" for it in entries)


def only_committed_records_are_delivered(truth, delivered):
    if aborted := truth.ledger.uncommitted.intersection(delivered):
        yield f"records of aborted or open transactions are delivered: {label(aborted)}"
    yield from nothing_of_another_life_is_delivered(truth.ledger, delivered)
    if invented := set(delivered) - set(truth.ledger.written) - truth.ledger.removed - aborted:
        yield f"records that nobody wrote are delivered: {sorted(invented)}"
    if repeated := [entry for entry, times in Counter(delivered).items() if times > 1]:
        yield f"records are delivered twice: {label(repeated)}"


def nothing_of_another_life_is_delivered(ledger, delivered):
    if revived := ledger.removed.intersection(delivered):
        yield f"records that were removed on purpose are delivered: {label(revived)}"


def a_new_life_is_no_loss(status, verdict):
    """The arguments are the exit code and the JSON of a strict verdict on an undamaged store."""
    listed = [name_of(row) for row in verdict["incomplete_transactions"]]
    if status or listed:
        yield f"the strict verdict exits with {status} after a new life, and lists {listed}"


def records_keep_their_order(truth, delivered):
    common = set(delivered).intersection(truth.ledger.order)
    for partition in sorted({entry[:2] for entry in common}):
        old, new = (
            [entry for entry in records if entry[:2] == partition and entry in common]
            for records in (truth.ledger.order, delivered)
        )
        if old != new:
            yield f"the records of {partition} have another order"


def no_intact_record_of_a_proven_commit_is_dropped(truth, delivered):
    for commit in truth.ledger.commits:
        lost = set(commit.entries).difference(delivered)
        is_proven = not truth.is_current(commit) or truth.intact.prove(commit)
        if is_proven and (dropped := lost & truth.intact.offsets.keys()):
            yield f"intact records of the commit {commit.name} are dropped: {label(dropped)}"
        if dropped := lost & truth.in_backup.intersection(truth.before.records):
            yield f"the backup has lost records of {commit.name}: {label(dropped)}"


def each_loss_is_named_or_admitted(truth, delivered, listed):
    """The list names what the files show. For any other loss, it has an ``unknown`` entry."""
    named = {(name_of(row), partition_of(row)) for row in listed}
    unknown = {partition_of(row) for row in listed if row["certainty"] == "unknown"}
    for commit, partition in truth.find_losses(delivered):
        is_current = truth.is_current(commit)
        if is_current and (commit.name, partition) in named:
            continue
        is_partial = _is_partial(commit, delivered)
        what = f"the {'incomplete' if is_partial else 'absent'} transaction {commit.name}"
        if is_partial and truth.shows_loss(commit, partition):
            yield f"the files show {what} in {partition}, but it is not named"
        elif unknown.isdisjoint({partition, (None, None)}):
            what += "" if is_current else " of an earlier history"
            yield f"no entry covers {what} in {partition}"


def find_losses_in_journal(truth, delivered):
    """Yield each commit and partition with lost records of which the journal has copies."""
    for commit, partition in truth.find_losses(delivered):
        lost = {it for it in commit.entries if it[:2] == partition}.difference(delivered)
        if lost - truth.intact.offsets.keys() and truth.has_copies(commit, partition):
            yield commit, partition


def each_loss_in_the_journal_is_named(truth, delivered, listed):
    """This also holds for a commit of which nothing is left, and for reused offsets."""
    named = {(name_of(row), partition_of(row)) for row in listed}
    for commit, partition in find_losses_in_journal(truth, delivered):
        if (commit.name, partition) not in named:
            yield f"the journal has what {commit.name} has lost in {partition}, but it is not named"


def no_bound_is_below_the_journal(truth, delivered, impact):
    """The verdict allows at least as many lost records as the journal proves."""
    proven = Counter()
    for commit, partition in find_losses_in_journal(truth, delivered):
        lost = set(commit.entries).difference(delivered)
        proven[partition] += sum(entry[:2] == partition for entry in lost)
    for (topic, number), count in proven.items():
        scopes = {(topic, number), (topic, None), (None, None)}
        rows = (row for row in impact if row["measure"] in LOST and partition_of(row) in scopes)
        if (most := sum(bounds(row)[1] for row in rows)) < count:
            yield f"the journal has {count} lost records of {topic}/{number}, not at most {most}"


def a_complete_result_has_every_record(truth, delivered, report):
    """``report`` is that of a salvage or a recovery."""
    if report["complete"]:
        shown = {
            entry
            for commit, partition in truth.find_losses(delivered)
            for entry in commit.entries
            if entry[:2] == partition
        }
        hidden = truth.without_hole - shown
        lost = set(truth.before.records).difference(delivered)
        table = truth.before.select("limits")
        latest = {entry.key: entry for entry in table}
        superseded = {entry for entry in table if latest[entry.key] not in lost}
        lost = InBank.SUPERSEDED_VALUE.subtract(lost, superseded)
        lost = InBank.LIKE_EMPTIED.subtract(lost, truth.like_emptied - truth.in_backup - shown)
        if lost := InBank.HIDDEN_BUT_COMPLETE.subtract(lost, hidden):
            yield f"the result is complete, but lacks {label(lost)}"


def a_loss_in_the_journal_fails_the_strict_verdict(truth, run_strict_verdict):
    """It needs no backup for that."""
    losses = find_losses_in_journal(replace(truth, in_backup=set()), truth.intact.offsets)
    if (names := sorted({commit.name for commit, _ in losses})) and not run_strict_verdict()[0]:
        yield f"the strict verdict passes, although the journal has lost records of {names}"


def each_entry_is_true(truth, delivered, listed):
    """A ``certain`` entry has lost records, and the surviving offsets are those of the ledger."""
    delivered = set(delivered)
    for row in listed:
        name, partition = name_of(row), partition_of(row)
        commits = [it for it in truth.ledger.commits if it.name == name and truth.is_current(it)]
        entries = {entry for commit in commits for entry in commit.entries}
        if row["certainty"] == "certain" and all(it[:2] != partition for it in entries - delivered):
            yield f"{name} is listed as certain, but has lost nothing in {partition}"
        claimed = {
            (*partition_of(run), offset)
            for run in row["surviving_offsets"]
            for offset in range(run["first"], run["last"] + 1)
        }
        covered = {it for it, at in truth.intact.offsets.items() if (*it[:2], at) in claimed}
        if foreign := covered - entries:
            yield f"the surviving offsets of {name} include other records: {label(foreign)}"
        if omitted := (entries & delivered & truth.intact.offsets.keys()) - covered:
            yield f"the surviving offsets of {name} omit {label(omitted)}"


def copies_in_the_journal_are_saved(truth, delivered, saved_text):
    for commit, partition in truth.find_losses(delivered):
        lost = [it for it in commit.entries if it[:2] == partition and it not in delivered]
        unsaved = [entry for entry in lost if entry.value not in saved_text]
        if unsaved and truth.must_save_copies(commit, partition):
            yield f"no step saves the journal's copies of {commit.name}: {label(unsaved)}"


def no_copy_of_another_history_is_offered(truth, doubtful):
    """An application's team may send the ``doubtful`` records of a salvage again."""
    unknown = set(doubtful) - set(truth.ledger.written) - truth.ledger.uncommitted
    is_zeroed = InBank.ZEROED_DOUBTFUL.applies
    if foreign := {it for it in unknown if not is_zeroed((it.key or it.value).endswith("\0"))}:
        yield f"records of another history are offered as copies: {label(foreign)}"


def find_announced_without_first_events(view, steps) -> set[str]:
    """Return the aggregates that do not begin at version 1, if a step says so.

    Their events cannot give the state of their snapshots. A step names three, and counts the rest.
    """
    events = view.select("accounts")
    keys = {it.key for it in events} - {it.key for it in events if it.version == 1}
    text = " ".join(step["text"] for step in steps)
    names = "".join(re.findall(r"The first events of (.*?) are lost", text))
    unnamed = {key for key in keys if f'"{key}"' not in names}
    return keys if f" {len(unnamed)} more" in names else keys - unnamed


def snapshots_agree_with_events(view, without_first_events, zeroed_states):
    wrong = {
        key for key, (with_snapshot, without) in view.states.items() if with_snapshot != without
    }
    wrong = InBank.LOST_FIRST_EVENTS.subtract(wrong, without_first_events)
    for key in sorted(InBank.ZEROED_STATE.subtract(wrong, zeroed_states)):
        yield f"the aggregate {key} has another state with its snapshot than without"


def older_values_are_announced(truth, view, damaged_topics, steps):
    old, new = ({it.key: it for it in each.select("limits")} for each in (truth.before, view))
    if "limits" not in damaged_topics and not old.items() <= new.items():
        yield "the compacted table has changed, although it had no damage"
    reverted = sorted(key for key in old.keys() & new.keys() if old[key] != new[key])
    if reverted and not any("older value" in step["text"] for step in steps):
        yield f"no step says that keys have older values again: {reverted}"


def each_order_is_processed_once(truth, written, view, impact):
    """After the worker has caught up, it has skipped nothing and repeated only what was announced.

    A receipt that was written and then lost belongs to the list of incomplete transactions.
    """
    processed = {entry.key for entry in written if entry.topic == "receipts"}
    if skipped := [entry for entry in view.select("orders") if entry.key not in processed]:
        yield f"the worker skips orders: {label(skipped)}"
    old, new = (Counter(it.key for it in each.select("receipts")) for each in (truth.before, view))
    repeated = sum(times > max(old[key], 1) for key, times in new.items())
    announced = sum(bounds(row)[1] for row in impact if row["measure"] == "read_again")
    if repeated > announced:
        yield f"{repeated} orders get a second receipt, but {announced} were announced"


def the_restart_hides_nothing(truth, restart, ledger, delivered):
    """Compaction may remove a limit whose key has a later one. The worker has caught up."""
    served = set(delivered)
    table = [it for it in ledger.written if it.topic == "limits"]
    last_served = {it.key: number for number, it in enumerate(table) if it in served}
    superseded = {it for number, it in enumerate(table) if number < last_served.get(it.key, 0)}
    due = {*restart.new_records, *(it for it in truth.in_backup if it[:2] in restart.proven)}
    InBank.COMPACTED_TABLE.applies((due - served) & superseded)
    served |= superseded
    yield from restarts.no_new_record_is_hidden(restart, served)
    yield from restarts.a_backup_fills_the_gap(restart, truth.in_backup, served)
    processed = {entry.key for entry in ledger.written if entry.topic == "receipts"}
    yield from restarts.no_group_skips_a_new_record(
        restart, "the worker", "orders", lambda entry: entry.key in processed
    )


def count_records_from_journal(truth, delivered, in_backups) -> int:
    """Count the delivered records that neither a log nor a passed backup has."""
    committed = {entry for commit in truth.ledger.commits for entry in commit.entries}
    return len(committed.intersection(delivered) - truth.intact.offsets.keys() - in_backups)


def count_unproven_copies(truth) -> int:
    """Count the commits in the journal that have lost records, and need not be named for that."""
    lost = set(truth.before.records) - truth.intact.offsets.keys()
    return sum(
        any(not truth.has_copies(commit, entry[:2]) for entry in lost.intersection(commit.entries))
        for commit in filter(truth.is_in_journal, truth.ledger.commits)
    )


def count_transactions(truth, delivered, listed) -> Counter:
    """Count those that this incident has left incomplete, and those in the list."""
    hit = {commit for commit, _ in truth.find_losses(delivered)}
    incomplete = {commit for commit in hit if _is_partial(commit, delivered)}
    current = list(filter(truth.is_current, incomplete))
    names = {name_of(row) for row in listed if row["certainty"] != "unknown"}
    certain = {name_of(row) for row in listed if row["certainty"] == "certain"}
    return Counter(
        {
            "absent": len(hit - incomplete),
            "really incomplete": len(current),
            "really incomplete, only covered by unknown": sum(
                commit.name not in names for commit in current
            ),
            "incomplete, from before a recovery, only covered by unknown": (
                len(incomplete) - len(current)
            ),
            "listed": len(names),
            "listed as certain": len(certain),
            "listed as possible": len(names - certain),
        }
    )
