"""Invariants for ``advice.py``: the numbered recovery steps alone must give the best result.

Each invariant yields a message for each violation.
"""

import json
import re
import subprocess

from campaigns.incidents.advice_invariants import bounds
from campaigns.incidents.application import GROUPS
from campaigns.incidents.exemptions import InAdvice
from campaigns.incidents.recovery import resume_application
from campaigns.incidents.restarts import drop_unprovable_skips
from cursus.formats.recovery.positions import UNPROVEN_RISK

_NEW_GROUP = re.compile(r"Give the consumers of .* a new group\.")
#: The words with which an offer states a price that the operator must weigh.
PRICES = (
    UNPROVEN_RISK,
    "give up this directory's offsets",
    "which says how to accept that",
)


def _costs(scenario, outcome):
    """The records that the broker does not serve, and the deliveries that it repeats."""
    received = {(group, it) for group, entries in outcome.received.items() for it in entries}
    return scenario.ledger.records.keys() - set(
        outcome.served
    ), received & scenario.ledger.processed


def _gains(scenario, steps, other):
    """Repeated records are no fault of the route that is the only one to serve them."""
    (lost, again), (other_lost, other_again) = _costs(scenario, steps), _costs(scenario, other)
    if len(other_lost) < len(lost):
        yield f"loses {len(other_lost)} records, the steps {len(lost)}"
    again = {item for item in again if item[1] not in other_lost}
    if len(other_again) < len(again) and other_lost <= lost:
        yield f"repeats {len(other_again)} records, the steps {len(again)}"


def _has_a_price(offers):
    has_price = any(price in offer["text"] for offer in offers for price in PRICES)
    return InAdvice.OFFER_WITH_A_PRICE.applies(has_price)


def the_steps_are_the_best_route(scenario, unasked, accepted, offers):
    for gain in _gains(scenario, unasked, accepted):
        if not _has_a_price(offers):
            yield f"an offer without a price {gain}"


def recover_instead(scenario, verdict, operator):
    """Return the outcome and report of ``recover``, if the steps keep a doubtful directory."""
    commands = [step["command"] or "" for step in verdict["way_out"]]
    replaces = verdict["remedy"] == "rebuild" or any("cursus replace" in it for it in commands)
    # Until conflict copies have left the directory, ``cursus replace`` refuses it.
    if (
        replaces
        or scenario.conflicts
        or not (scenario.files and (verdict["impact"] or verdict["offers"]))
    ):
        return None
    kept = operator.work / "kept"
    subprocess.run(["cp", "-a", operator.logs, kept], check=True)
    try:
        command = f"inspect-db recover {operator.evidence} -o instead --allow-missing --json"
        report = json.loads(operator.run(command))
        operator.take_all(report["steps"])
        return resume_application(operator.logs, scenario.ledger), report
    finally:
        subprocess.run(["rm", "-rf", operator.logs, *operator.work.glob("instead*")], check=True)
        kept.rename(operator.logs)


def a_recovery_is_no_better(scenario, unasked, recovered, offers):
    for gain in _gains(scenario, unasked, recovered):
        if not _has_a_price(offers):
            yield f"a recovery {gain}"


def both_lists_have_the_same_numbers(verdict, recovery):
    """In a translation, only ``recover`` itself is done by then."""

    def commands(steps):
        """After an interruption, the new directory can have another name."""
        found = (re.sub(r"logs(-\d+)?-recovered", "NEW", step["command"] or "") for step in steps)
        return ["" if it.startswith("inspect-db recover") else it for it in found]

    announced, reported = commands(verdict["way_out"]), commands(recovery.report["steps"])
    if any(item["kind"] == "conflict_copies" for item in verdict["incidents"]):
        announced, reported = announced[1:], reported[1:]  # the verdict's first step moves them
    if announced != reported:
        yield f"the verdict has the steps {announced}, but recover has {reported}"


def no_group_skips_a_record(scenario, outcome, verdict, recovered):
    """A group gets each record that the broker serves, unless it had processed it.

    If a step gives the consumers a new group, the old one does not count. If records were
    published after a loss and the directory is kept, the impact may announce the skip instead.
    It may also announce restored records that a group has passed while they were missing.
    """
    if InAdvice.ANOTHER_HISTORY.applies(scenario.accidents[0].names[0] == "another history"):
        return  # the ledger does not have what groups have read in the other directory
    steps, may_announce = verdict["way_out"], "and published" in scenario.story and not recovered
    replaced = " ".join(step["text"] for step in steps if _NEW_GROUP.search(step["text"]))
    for group, topic in GROUPS.items():
        real = scenario.ledger.records.keys() | scenario.revived
        due = {it for it in outcome.served if it.topic == topic and it in real}
        done = {entry for name, entry in scenario.ledger.processed if name == group}
        skipped = due - done - set(outcome.received[group])
        if scenario.restart:
            skipped = drop_unprovable_skips(scenario.restart, skipped)
        rows = (it for it in verdict["impact"] if it["measure"] == "never_read")
        announced = sum(bounds(it)[1] for it in rows if it["group"] in {None, group})
        were_passed = all((group, entry) in scenario.passed_in_gaps for entry in skipped)
        is_announced = (may_announce or were_passed) and len(skipped) <= announced
        if skipped and not InAdvice.ANNOUNCED_SKIP.applies(
            is_announced or f'"{group}"' in replaced
        ):
            yield f"{group} skips {len(skipped)} records that exist, such as {min(skipped)}"
