"""Invariants for ``advice.py``: the verdict's incidents and impact figures must be true.

They are compared with the ledger after the recovery steps have run. Each invariant yields a message
for each violation. The parameter ``scenario`` has the injected faults and the ledger.
"""

import copy
import os
import re
from collections import Counter, defaultdict
from dataclasses import replace
from math import inf
from tempfile import TemporaryDirectory

from campaigns.incidents.application import GROUPS, TOPICS
from campaigns.incidents.exemptions import InAdvice
from campaigns.incidents.traces import Traces
from inspect_db.fleet.board import Task, examine
from inspect_db.load.options import BuildOptions
from inspect_db.salvage import salvage_with_report

LOST = ("destroyed", "changed", "left_out", "possibly_missing")
_EVERYTHING = (None, None, None)


def named_incidents_happened(scenario, named):
    true = {name for accident in scenario.accidents for name in accident.names}
    if "different_times" in true and scenario.traces.absent():
        true.add("missing")  # the records that the older part lacks
    for kind in named - true - {"unknown"}:
        yield f"names {kind}, which did not happen"


def all_commands_agree(verdict, operator):
    """If the verdict counts a loss, no command calls the directory healthy, and the reverse."""
    logs = str(operator.logs)
    if verdict["impact"]:
        if not verdict["data_may_be_missing"]:
            yield "the verdict counts a loss, but its JSON says that no data may be missing"
        copies = [str(path) for path in operator.backups]
        texts = [item["text"] for item in verdict["incidents"]]
        if InAdvice.ONLY_A_COPY_SHOWS.applies(any(it in text for text in texts for it in copies)):
            return  # the other commands take no copy
        if examine(Task(logs, BuildOptions(as_of=0))).status == "starts_clean":
            yield "the verdict counts a loss, but the fleet is clean"
        if operator.is_ready():
            yield "the verdict counts a loss, but the backup is ready"
    elif (verdict["verdict"], verdict["incidents"]) == ("starts_clean", []) and os.listdir(logs):
        with TemporaryDirectory() as folder:
            if not salvage_with_report(logs, f"{folder}/saved").complete:
                yield "it starts clean without an incident, but its salvage is incomplete"


def nothing_is_invented(scenario, outcome):
    """Only the accident itself may bring back a record that was removed on purpose."""
    ledger = scenario.ledger
    for entry in outcome.served:
        if entry not in ledger.records:
            there = entry.value.encode() in scenario.traces.log(f"{entry.topic}/")
            there |= entry in scenario.older.records or entry in scenario.expired_unseen
            if not scenario.files:  # a new disk gets the backup as it is
                there |= any(entry.value.encode() in it[0] for it in scenario.backups[0].values())
            # If a segment is lost with its marker, no file shows that it had been compacted. The
            # order of the records still lets the last value of the key win.
            there |= bool(scenario.lost_keys) and (entry.topic, entry.key) == ("tariffs", "night")
            if not InAdvice.REVIVED_RECORD.applies(there and entry in ledger.removed):
                yield f"serves a record that the ledger does not have: {entry}"
    if len(set(outcome.served)) < len(outcome.served):
        yield "serves a record twice"
    known = [entry for entry in outcome.served if entry in ledger.records]
    if known != sorted(known, key=lambda entry: (*entry[:2], ledger.records[entry])):
        yield "serves records in another order"


def harmless_accidents_cost_nothing(scenario, outcome, may_repeat=False):
    if all(accident.harmless for accident in scenario.accidents):
        if lost := scenario.ledger.records.keys() - set(outcome.served):
            yield f"a harmless accident has lost {len(lost)} records"
        if outcome.paid_twice and not InAdvice.AMBIGUOUS_TAIL.applies(may_repeat):
            yield f"a harmless accident has caused {outcome.paid_twice} double payments"
        if skipped := sum(facts(scenario, outcome)["never_read"].values()):
            yield f"after a harmless accident, groups skip {skipped} records"


def snapshots_survive(scenario, outcome):
    """An aggregate that has all its events also has its snapshot, if the directory had it."""
    lost = {entry.key for entry in scenario.ledger.records.keys() - set(outcome.served)}
    for key, snapshot in scenario.ledger.snapshots.items():
        due = key not in lost and snapshot[1].encode() in scenario.traces.snapshots
        if due and outcome.snapshots.get(key) != snapshot:
            yield f"the snapshot of {key} is lost"


def a_complete_recovery_has_every_record(scenario, outcome, report):
    if report["complete"]:
        lost = scenario.ledger.records.keys() - set(outcome.served)
        if lost := InAdvice.HIDDEN_BUT_COMPLETE.subtract(lost, scenario.hidden.records):
            yield f"the recovery is complete, but lacks {len(lost)} records, such as {min(lost)}"


def facts(scenario, outcome, *, only_visible=False):
    """For each measure, the true count of each (group or aggregate, topic, partition).

    ``only_visible`` omits what follows from damage that no file shows (``hidden.py``).
    """
    found = defaultdict(Counter)
    for measure, who, entry in _list_affected_records(scenario, outcome):
        if not (only_visible and scenario.hidden.explains(measure, who, entry)):
            found[measure][who, *entry[:2]] += 1
    return found


def _list_affected_records(scenario, outcome):
    """Yield each measure with a group or aggregate, if it has one, and a record that it counts."""
    ledger, served = scenario.ledger, set(outcome.served)
    before_renames = _intact(scenario, scenario.unmoved)
    in_any_file = before_renames.union(*(_intact(scenario, it) for it in scenario.backups))
    # A startup writes the records of a decided commit in any case.
    due = {entry for entry in scenario.traces.absent() if scenario.traces.is_due(entry)}
    new_records = scenario.restart.new_records if scenario.restart else ()
    new_versions = {(entry.key, entry.version) for entry in new_records}
    for entry in ledger.records.keys() - served:
        yield "lost", None, entry
        if entry not in in_any_file:
            yield "destroyed", None, entry
        is_missing = entry.version and entry not in before_renames
        is_reused = (entry.key, entry.version) in new_versions
        if is_missing and not InAdvice.REUSED_VERSION.applies(is_reused):
            yield "missing_versions", entry.key, entry
    kept = _intact(scenario, scenario.files) | due | outcome.changed
    for entry in (served & (ledger.records.keys() | scenario.expired_unseen)) - kept:
        yield "recoverable", None, entry
    for group, topic in GROUPS.items():
        received = set(outcome.received[group])
        for entry in (entry for entry in outcome.published if entry.topic == topic):
            was_passed = (group, entry) in scenario.passed_in_gaps
            if InAdvice.PASSED_IN_GAP.applies(was_passed and entry not in served):
                continue  # the figures predict the future
            before = (group, entry) in ledger.processed
            if before == (entry in received):
                yield "read_again" if before else "never_read", group, entry


class _TrueCounts:
    """The facts of an outcome, to compare them with the bounds of figures."""

    def __init__(self, scenario, outcome):
        self._scenario, self._outcome = scenario, outcome
        self.all = facts(scenario, outcome)
        self._visible = facts(scenario, outcome, only_visible=True)

    def count(self, measure, scope=_EVERYTHING):
        return _add_up(self.all[measure], scope)

    def exceeds(self, high, measure, scope=_EVERYTHING):
        """Is an upper bound too low, even without the damage that no file shows?"""
        return self.count(measure, scope) > high and not InAdvice.HIDDEN_LOSS.applies(
            _add_up(self._visible[measure], scope) <= high
        )

    def falls_below(self, low, measure, scope):
        """Is a lower bound too high, also for the earlier time that older files describe?"""
        if self.count(measure, scope) >= low:
            return False
        then = copy.copy(self._scenario)
        then.ledger = then.find_ledger_of_files()
        outcome = replace(self._outcome, published=self._outcome.published | {*then.ledger.records})
        return not InAdvice.EARLIER_TIME.applies(
            _add_up(facts(then, outcome)[measure], scope) >= low
        )


def _add_up(counts, scope):
    return sum(number for key, number in counts.items() if _covers(scope, key))


def _intact(scenario, files):
    """The records whose frame is whole in a log of their own topic."""
    logs = Traces(files, scenario.ledger).log
    logs = {topic: logs(f"{topic}/") for topic in (*TOPICS, "trial")}
    frames = scenario.frames
    return {entry for entry in scenario.ledger.records if frames[entry.value] in logs[entry.topic]}


def bounds(row):
    count = row["records"]
    return {
        "exact": (count, count),
        "at_least": (count, inf),
        "at_most": (0, count),
        "unknown": (0, inf),
    }[row["precision"]]


def _covers(scope, key):
    return all(wanted in {None, actual} for wanted, actual in zip(scope, key, strict=True))


def the_impact_is_true(scenario, outcome, impact, measures):
    """Each figure holds for the ledger, and each true count has a figure.

    The figures of one subject add up. A figure about a wider subject, such as the whole directory,
    can explain what exceeds an upper bound, but nothing excuses a wrong lower bound.
    """
    true = _TrueCounts(scenario, outcome)
    for measure in measures:
        announced = defaultdict(lambda: (0, 0))
        for row in impact:
            if row["measure"] in (LOST if measure == "lost" else [measure]):
                every = measure in {"read_again", "never_read"} and row["group"] is None
                for who in GROUPS if every else [row["group"] or row["aggregate"]]:
                    scope, (low, high) = (who, row["topic"], row["partition"]), bounds(row)
                    announced[scope] = (announced[scope][0] + low, announced[scope][1] + high)
        for scope, (low, high) in announced.items():
            if measure in {"read_again", "never_read"} and scope[0] not in GROUPS:
                continue  # a group that the broker has registered, and nobody uses
            count = true.count(measure, scope)
            others = (item for item in announced if item != scope)
            slack = sum(
                announced[item][1] - announced[item][0]
                if _covers(item, scope)
                else announced[item][1]
                for item in others
                if _covers(item, scope) or _covers(scope, item)
            )
            most = high + (slack if measure == "lost" or low < high else 0)
            InAdvice.WIDER_FIGURE.applies(high < count <= most)
            if true.falls_below(low, measure, scope) or true.exceeds(most, measure, scope):
                yield f"{measure} of {scope} is {count}, but announced as {low} to {high}"
        for key, count in true.all[measure].items() if measure != "recoverable" else ():
            if any(_covers(scope, key) for scope in announced):
                continue
            unnamed = measure == "missing_versions" and _may_be_unnamed(scenario, outcome, key[0])
            if not InAdvice.UNNAMED_AGGREGATE.applies(unnamed) and true.exceeds(0, measure, key):
                yield f"{measure} of {key} is {count}, but not announced"


def each_bound_is_true(scenario, outcome, impact, measures):
    """Each figure holds by itself: no other figure excuses one that is too low.

    A record that a file still has is not destroyed, and neither is one that has expired.
    """
    true = _TrueCounts(scenario, outcome)
    for row in impact:
        measure, (low, high) = row["measure"], bounds(row)
        scope = (row["group"] or row["aggregate"], row["topic"], row["partition"])
        if measure not in {*measures, "destroyed"} or row["group"] not in {None, *GROUPS}:
            continue
        if measure == "read_again" and scope[0] is None and not low:
            continue  # it is about each group, and ``the_impact_is_true`` compares these
        if measure == "destroyed":  # the ledger cannot tell these from the records that changed
            changed = (it for it in impact if it["measure"] == "changed")
            high += sum(
                bounds(it)[1]
                for it in changed
                if _covers(scope[1:], (it["topic"], it["partition"]))
            )
        count, lost = true.count(measure, scope), true.count("lost", scope)
        is_too_high = true.falls_below(low, "lost" if measure == "destroyed" else measure, scope)
        if true.exceeds(high, measure, scope) or is_too_high:
            yield f"{measure} of {scope} is {count}, but its figure is {low} to {high}"
        expired = any(entry[:2] == scope[1:] for entry in scenario.ledger.removed)
        gone = not scenario.traces.log(f"{row['topic']}/partition_{row['partition']}_")
        if measure == "destroyed" and expired and gone and not lost:
            yield f"counts records of {scope} as destroyed, but only expired ones are gone"


def the_cost_without_the_owner_is_true(scenario, outcome, impact, step):
    """The step gives a bound of the repeated records. Skipping it must not hide a record."""
    true = _TrueCounts(scenario, outcome)
    rows = [row for row in impact if row["measure"] == "read_again"]
    bound = re.search(r"up to ([\d,]+) (more )?record", step["without"])
    if bound:
        most = int(bound[1].replace(",", "")) + sum(bounds(row)[1] for row in rows if bound[2])
        if true.exceeds(most, "read_again"):
            again = true.count("read_again")
            yield f"without the owner's step, {again} records are read again, not up to {most}"
    elif "from the beginning" not in step["without"]:
        yield f"the owner's step does not say what it prevents: {step['without']}"
    never = [row for row in impact if row["measure"] == "never_read"]
    if true.exceeds(sum(bounds(row)[1] for row in never), "never_read"):
        yield f"without the owner's step, groups never get {true.count('never_read')} records"


def _may_be_unnamed(scenario, outcome, key):
    """Only a later event or a snapshot shows whose event is lost. It still counts as a record."""
    known = _intact(scenario, scenario.unmoved) | set(outcome.served)
    events = [entry for entry in scenario.ledger.records if entry.key == key]
    shown = [entry.version for entry in events if entry in known]
    version, state = scenario.ledger.snapshots.get(key, (0, ""))
    # A new event withdraws a snapshot of lost events.
    has_continued = scenario.restart and any(it in scenario.restart.new_records for it in events)
    if state.encode() in scenario.traces.snapshots and not has_continued:
        shown.append(version)
    versions = {entry.version for entry in events if entry in known}
    return versions >= set(range(1, max(shown, default=0) + 1))


def no_figure_is_needlessly_unknown(scenario, impact):
    """The records in a log limit what a group can read again, and checkpoints limit a hole."""
    bounded = all(accident.bounded for accident in scenario.accidents)
    for row in impact:
        if row["precision"] != "unknown" or not (bounded or row["measure"] == "read_again"):
            continue
        # Only the manifest shows which topics and partitions existed.
        if not InAdvice.UNKNOWN_WITHOUT_MANIFEST.applies(
            not scenario.traces.has_manifest()
            and row["measure"] != "read_again"
            and (row["partition"] is None and row["group"] is None)
        ):
            yield f"{row['measure']} of {row['group'] or row['topic']} is unknown, but has a bound"
