"""Invariants for ``advice.py`` about backups, file permissions and free space.

A *copy* is a backup that the operator passes to the verdict. An *offer* is an optional recovery
step. Each function yields a message for each violation.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from campaigns.incidents import advice_invariants
from campaigns.incidents.application import GROUPS
from campaigns.incidents.days import OFFSETS
from campaigns.incidents.exemptions import InAdvice
from campaigns.incidents.invariants import MANIFEST
from campaigns.incidents.recovery import definitions_in
from inspect_db.check.judgement import judge
from inspect_db.salvage import salvage_with_report


def the_verdict_is_about_the_files(verdict, operator):
    """Neither a copy nor the machine changes the startup, and a script never runs an offer."""
    if (alone := judge(str(operator.logs)).startup_verdict) != verdict["startup_verdict"]:
        yield f"the verdict is {verdict['startup_verdict']}, but that of the files is {alone}"
    if verdict["data_may_be_missing"] and verdict["verdict"] not in {
        "starts_with_damage",
        "refuses",
    }:
        yield f"data may be missing, but the verdict is {verdict['verdict']}"
    commands = {step["command"] for step in verdict["way_out"]} - {None}
    if commands & {offer["command"] for offer in verdict["offers"]}:
        yield "the way out has the command of an offer"


def a_salvage_knows_what_it_lacks(scenario, operator):
    """It is complete after a deletion, but not beside a copy that has records of its own."""
    name = scenario.accidents[0].names[0]
    if (
        len(scenario.accidents) == 1
        and scenario.files
        and name.startswith(("another", "on purpose"))
    ):
        with TemporaryDirectory() as folder:
            copies = list(map(str, operator.backups))
            report = salvage_with_report(str(operator.logs), f"{folder}/saved", fill_from=copies)
            saved = b"".join(path.read_bytes() for path in Path(folder).glob("saved/*.jsonl"))
        lacks = any(entry.value.encode() not in saved for entry in _records(scenario))
        # A backup from before a recovery is another log, whose records cannot be compared.
        if name == "on purpose" and not scenario.earlier and not report.complete:
            yield "a deliberate removal makes the salvage incomplete"
        if name != "on purpose" and lacks and report.complete:
            yield "the salvage is complete, although it lacks records of a copy"


def the_machine_is_corrected_first(scenario, verdict, operator):
    """Also apply the advice about the machine, so that the recovery steps can follow."""
    for kind, due in (("space", scenario.full), ("permissions", bool(scenario.forbidden))):
        offers = [offer for offer in verdict["offers"] if offer["kind"] == kind]
        if len(offers) != due:
            yield f"there are {len(offers)} offers about {kind}"
        for offer in offers:
            text = operator.verdict("")
            if offer["command"] not in text.partition("Recovery steps")[0]:
                yield f"the text does not have the command about {kind} before the way out"
            operator.run(offer["command"])
    operator.configure()
    if paths := operator.unwritable():
        yield f"the broker still cannot write {paths[0]}"


def _records(scenario):
    """What the copies have, except for what the broker had removed before the accident."""
    healthy = scenario.accidents[0].names[0] == "healthy"
    removed = (scenario.ledger if healthy else scenario.days.stops[-1].ledger).removed
    changed = {change.entry for change in scenario.uncopied}  # no copy has their right bytes
    copied = {entry for copy in scenario.copies for entry in copy.ledger.records}
    return copied - removed - scenario.purged_later - changed


def read_held_back_events(scenario, operator):
    """Return the events after a changed one without a copy that the recovery's salvage has."""
    gaps = [change.entry for change in scenario.uncopied if change.entry.version]
    files = operator.work.glob("**/*-salvage/**/*.jsonl") if gaps else ()
    saved = {json.loads(line)["value"] for it in files for line in it.read_text().splitlines()}
    return saved & {
        entry.value
        for entry in scenario.ledger.records
        if any(entry[:3] == gap[:3] and entry.version > gap.version for gap in gaps)
    }


def _settings(definition):
    policy = {name: value for name, value in definition["policy"].items() if value}
    flags = (bool(definition.get(name)) for name in ("event_sourcing", "idempotent"))
    return definition["name"], policy, *flags


def _lost_settings(scenario, definitions):
    """The topics that have neither the settings of a copy, nor those of the last day."""
    kept = list(map(_settings, definitions))
    last = definitions_in(scenario.days.stops[-1].files[MANIFEST][0])
    needless = {"trial", *scenario.emptied, *(it["name"] for it in last if _settings(it) in kept)}
    closed = {it["name"] for it in definitions if _is_closed(it["policy"])}
    compacted = {it["name"] for it in last if it["policy"]["cleanup_policy"] == "compact"}
    for files in scenario.backups:
        for it in definitions_in(files[MANIFEST][0]):
            # Settings from before the compaction would let retention delete live keys.
            is_unsafe = (
                it["name"] in closed & compacted and it["policy"]["cleanup_policy"] == "delete"
            )
            if not (it["name"] in needless or is_unsafe or _settings(it) in kept):
                yield it["name"]


def _is_closed(policy):
    admits_nobody = policy["auth_policy"] == "acl" and not policy.get("read_acl")
    return admits_nobody and policy.get("retention_hours", 0) > 50 * 365 * 24


def _lost_groups(scenario, groups):
    due = {
        group
        for group, topic in GROUPS.items()
        if scenario.copies and topic not in scenario.emptied
    }
    return sorted(due - groups)


def nothing_in_a_copy_is_lost(scenario, outcome, gains):
    """After the recovery steps and the offered commands, the owner has all that a copy has.

    That includes the records of a topic that was deleted or truncated by mistake.
    """
    found = gains.values | {entry.value for entry in outcome.served}
    if lost := sorted(entry for entry in _records(scenario) if entry.value not in found):
        yield f"no command gets {len(lost)} records that a copy has, such as {lost[0]}"
    for topic in _lost_settings(scenario, [*outcome.definitions, *gains.definitions]):
        yield f"no command gets the settings of {topic}, which a copy has"
    if groups := _lost_groups(scenario, outcome.groups | gains.groups):
        yield f"no command gets the groups {groups}, which a copy has"


def offers_cost_nothing(scenario, unasked, accepted):
    """After the offers, the broker serves all that it served before, and no group skips more."""
    if lost := sorted(set(unasked.served) - set(accepted.served)):
        yield f"the offers take {len(lost)} records out of service, such as {lost[0]}"
    if set(unasked.served) == set(accepted.served):
        before, after = (
            advice_invariants.facts(scenario, it)["never_read"] for it in (unasked, accepted)
        )
        # The ledger does not have what groups have read in another directory.
        has_diverged = scenario.accidents[0].names[0] == "another history"
        if after - before and not InAdvice.ANOTHER_HISTORY.applies(has_diverged):
            yield f"after the offers, groups skip records: {dict(after - before)}"


def recovery_steps_restore_what_is_lost(scenario, unasked, verdict):
    """After a single accident nothing is in doubt, so an offer is not enough."""
    if len(scenario.accidents) > 1:
        return
    (accident,) = scenario.accidents
    due = {entry for entry in _records(scenario) if entry.topic in accident.restores}
    if lost := due - set(unasked.served):
        yield f"the way out does not take {len(lost)} records from a copy"
    if MANIFEST in accident.restores:
        for topic in _lost_settings(scenario, unasked.definitions):
            yield f"the way out loses the settings of {topic}"
    if OFFSETS in accident.restores:
        if groups := _lost_groups(scenario, unasked.groups):
            yield f"the way out does not bring back the groups {groups}"
        received = {(group, it) for group, entries in unasked.received.items() for it in entries}
        done = {item for copy in scenario.copies for item in copy.ledger.processed}
        if again := done & received:
            yield f"after the way out, groups repeat {len(again)} records from before the backup"
    if accident.offer and accident.offer not in {offer["kind"] for offer in verdict["offers"]}:
        yield f"there is no offer about {accident.offer}"
