"""Run incidents, follow the verdict's advice, and compare the result with the ledger.

Every lost, skipped or redelivered record must lie within the verdict's figures, and a recovery that
is called complete must have every record. Only what no file shows is exempt (``hidden.py``). In a
whole run, the verdict must name the causes of 90% of the incidents that have left a trace. If only
logs with checksums are damaged, a repair from a fresh copy must restore every byte. No record moves
unless the manifest is in no copy, and a repair ends the alarm (``offset_invariants.py``).

    seeds from   incidents
    0            one or two accidents, with up to two backups (``scenarios.py``)
    100,000      also zeros after the last commit, and a deleted oldest segment
    500,000      in the even seeds, a restart on the damage before the verdict (``restarts.py``)
    1,000,000    two backups with checksums, and bytes that change silently (``witnesses.py``)
    2,000,000    the first and the last kind, in histories whose groups grow between the backups

Without a restart or changed bytes, every fifth seed mixes kinds of retention (``retention.py``).
To see one incident and its verdict, pass ``--first 17 --count 1 --show``. With ``--log FILE``,
each line has a digest of the surviving records, by which two releases can be compared.
"""

import argparse
import json
import re
import subprocess
import tempfile
from functools import lru_cache
from pathlib import Path

from campaigns.incidents import (
    access_invariants,
    copy_invariants,
    figure_invariants,
    offset_invariants,
    repair_invariants,
    restarts,
    retention,
    step_invariants,
    time_invariants,
    witness_invariants,
)
from campaigns.incidents import advice_invariants as invariants
from campaigns.incidents.days import PER_HISTORY, is_witnessed, run_days
from campaigns.incidents.exemptions import AfterRestart, InAdvice, KeptOffsets
from campaigns.incidents.recovery import (
    Operator,
    changes_the_broker,
    recover_and_run_days,
    resume_application,
)
from campaigns.incidents.scenarios import AFTER_A_RECOVERY, WEIGHTS, FaultScenario, is_at
from campaigns.incidents.seeds import Campaign
from campaigns.incidents.witnesses import BackupFaultScenario

RECORDS = ("lost", "recoverable", "missing_versions")
GROUPS = ("read_again", "never_read")
MACHINE = ("permissions", "space")
#: This offer is an alternative to the steps, and does not follow them.
KEEP = "keep_record"
#: The quota of the incidents with a trace whose causes the verdict names.
MIN_NAMED = 0.9


@lru_cache(maxsize=4)
def history(number, recovered=False, checksums=False):
    with tempfile.TemporaryDirectory() as name:
        if recovered:
            return recover_and_run_days(number, history(number, False, checksums), Path(name))
        return run_days(number, Path(name) / "logs", checksums)


def scenario_for_seed(seed, only=WEIGHTS, checksums=False):
    """Return the fault scenario of a seed. Its ``story`` describes the injected faults."""
    days = history(seed // PER_HISTORY, is_at(AFTER_A_RECOVERY, seed, only), checksums)
    if restarts.is_restarted(seed):
        return restarts.RestartScenario(seed, days)
    if only is WEIGHTS and retention.has_retention(seed):
        return retention.RetentionScenario(seed, days)
    return (
        BackupFaultScenario(seed, days) if is_witnessed(seed) else FaultScenario(seed, days, only)
    )


def check_seed(result, show=False, only=WEIGHTS, checksums=False):
    """Yield the violations of a seed. ``only`` limits its accidents."""
    scenario, counts = scenario_for_seed(result.seed, only, checksums), result.counts
    result.story.append(scenario.story)
    counts["incidents"] += 1
    counts["after a recovery"] += bool(scenario.earlier)
    counts["aged"] += scenario.days.aged
    with tempfile.TemporaryDirectory() as name:
        operator = Operator(Path(name), scenario)
        if show:
            print(result.describe(), operator.verdict(""), sep="\n")
        if topic := _find_doubted_deletion(scenario, operator):
            counts["backups passed without a recreated topic"] += 1
            scenario.remove_from_backups(topic)
            (work := Path(name, "again")).mkdir()
            operator = Operator(work, scenario)
        yield from _check(scenario, operator, result)
        yield from repair_invariants.a_fresh_copy_undoes_the_damage(
            scenario, Path(name, "repair"), counts
        )
        if scenario.uncopied and counts["changed records left out"]:
            (work := Path(name, "keeping")).mkdir()
            yield from _check_keeping(scenario, Operator(work, scenario))


def _check_keeping(scenario, operator):
    """The other way out keeps the changed records, and must cost no record."""
    offers = [it for it in json.loads(operator.verdict())["offers"] if it["kind"] == KEEP]
    if not offers:
        yield "the steps leave out a changed record, and do not offer to keep it"
        return
    operator.take_all(offers)
    operator.take_all(json.loads(operator.verdict())["way_out"])
    operator.run("inspect-db verdict logs --config cursus.json")
    outcome = resume_application(operator.logs, scenario.ledger)
    kept = {it.entry: it.changed_entry for it in scenario.uncopied}
    due = {it if it in outcome.served else kept.get(it, it) for it in scenario.ledger.records}
    if wrong := due ^ set(outcome.served):
        yield f"after keep-record, {len(wrong)} records are wrong, such as {min(wrong)}"


def _find_doubted_deletion(scenario, operator):
    """Return the topic that the operator has deleted, if a step asks about that."""
    if scenario.deleted is None:
        return None
    question = (
        f'brings back deleted records if [^.]*"{scenario.deleted}".* deleted and created again'
    )
    steps = json.loads(operator.verdict())["way_out"]
    return scenario.deleted if any(re.search(question, it["text"]) for it in steps) else None


def _check_causes(scenario, named, counts):
    untrue = list(invariants.named_incidents_happened(scenario, named))
    yield from untrue
    traceless = [item for item in scenario.accidents if not item.trace(scenario.traces)]
    counts.update(f"no trace: {accident.names[0]}" for accident in traceless)
    InAdvice.NO_TRACE.applies(any(not it.harmless and it.names[0] not in named for it in traceless))
    if due := {item.names[0] for item in scenario.accidents if item not in traceless}:
        counts["with a trace"] += 1
        counts["named correctly"] += not (InAdvice.UNNAMED_CAUSE.applies(due - named) or untrue)
        counts.update(f"not named: {name}" for name in due - named)


def _outcome(scenario, logs):
    return witness_invariants.as_written(scenario, resume_application(logs, scenario.ledger), logs)


def _check(scenario, operator, result):
    verdict, counts = operator.ask(), result.counts
    yield from copy_invariants.the_verdict_is_about_the_files(verdict, operator)
    yield from copy_invariants.a_salvage_knows_what_it_lacks(scenario, operator)
    if isinstance(scenario, retention.RetentionScenario):
        counts["with mixed retention"] += 1
        counts["with mixed retention: lost heads"] += bool(scenario.lost_head)
        yield from retention.only_lost_heads_raise_an_alarm(scenario, operator)
        yield from witness_invariants.no_healthy_directory_is_called_damaged(scenario, verdict)
    if restart := scenario.restart:
        counts.update(restart.count())
        yield from restarts.only_proven_losses_get_a_gap(restart)
        yield from restarts.the_strict_verdict_shows_the_loss(restart, operator)
    if witnessed := isinstance(scenario, BackupFaultScenario):
        witnesses = witness_invariants.Witnesses(scenario)
        operator.has_rotten_backup = scenario.has_rotten_backup
        yield from witness_invariants.each_difference_is_reported(
            witnesses, verdict, operator, counts
        )
        yield from witness_invariants.each_lost_key_is_reported(scenario, verdict)
        yield from witness_invariants.no_healthy_directory_is_called_damaged(scenario, verdict)
    else:
        yield from access_invariants.a_plan_has_its_doubts(scenario, operator)
    if scenario.full or scenario.forbidden:
        yield from copy_invariants.the_machine_is_corrected_first(scenario, verdict, operator)
    advice = (it["text"] for it in (*verdict["way_out"], *verdict["offers"]))
    if scenario.full and any("no place for new files" in text for text in advice):
        verdict = operator.ask()  # as the advice says, now that there is room
    impact, named = verdict["impact"], {item["kind"] for item in verdict["incidents"]}
    yield from _check_causes(scenario, named, counts)
    # The other commands take no backup.
    is_silent = any(not change.is_checked for change in scenario.changes)
    if not InAdvice.CHANGED_RECORDS.applies(is_silent or scenario.lost_keys):
        yield from invariants.all_commands_agree(verdict, operator)
    counts.update(f"figures: {row['precision']}" for row in impact)
    yield from invariants.no_figure_is_needlessly_unknown(scenario, impact)
    counts[f"remedy: {verdict['remedy']}"] += 1
    if scenario.expects and verdict["remedy"] in {"rebuild", "recover"}:
        counts[f"expectations: {scenario.expects}"] += 1
        yield from access_invariants.expectations_open_nothing_silently(scenario, operator)
    # Beside an older backup, every verdict has offers, and a second recovery takes long.
    idle = witnessed and not (verdict["incidents"] or verdict["impact"])
    other = (
        None
        if idle or scenario.changes
        else step_invariants.recover_instead(scenario, verdict, operator)
    )
    announces_doubt = figure_invariants.announces_doubt(verdict, operator)
    results = operator.follow(verdict["way_out"])
    yield from offset_invariants.the_alarm_ends(scenario, operator)
    lost_offsets = offset_invariants.read_lost_offsets(operator)
    if witnessed:
        witness_invariants.restore_orphans(scenario, verdict, operator)
        yield from witness_invariants.the_chosen_records_are_served(
            witnesses, verdict, operator, counts
        )
        yield from witness_invariants.lost_compaction_is_announced(scenario, verdict, operator)
    if operator.recovered:
        counts["recoveries"] += 1
        counts["recoveries: complete"] += operator.recovered.report["complete"]
        yield from figure_invariants.the_result_is_predicted(
            verdict, announces_doubt, operator.recovered.report
        )
        yield from time_invariants.a_recovery_keeps_the_times(scenario, operator, counts)
        if not operator.recovered.keeps_offsets:
            yield from step_invariants.both_lists_have_the_same_numbers(verdict, operator.recovered)
        yield from access_invariants.a_result_names_what_it_opens(scenario, operator.recovered)
    counts["repairs"] += operator.has_repaired
    counts["repairs with --accept-loss"] += bool(operator.refusal)
    counts.update(filter(None, [operator.killed]))
    offers = [item for item in verdict["offers"] if item["kind"] not in {*MACHINE, KEEP}]
    counts.update(f"offers: {item['kind']}" for item in verdict["offers"])
    # Some offers change the broker's data, and the way out is judged without them.
    if changing := any(changes_the_broker(item["command"] or "") for item in offers):
        results[True] = operator.work / "unasked"
        subprocess.run(["cp", "-a", operator.logs, results[True]], check=True)
    gains = operator.accept(offers)
    gains.values |= copy_invariants.read_held_back_events(scenario, operator)
    outcomes = {with_owner: _outcome(scenario, logs) for with_owner, logs in results.items()}
    final = outcomes[True]
    result.survivors = offset_invariants.summarise_survivors(final)
    yield from offset_invariants.no_record_moves(scenario, final, operator, counts)
    yield from offset_invariants.each_lost_offset_stays_empty(
        scenario, final, operator, lost_offsets, counts
    )
    yield from offset_invariants.consent_is_asked_only_for_a_loss(scenario, final, operator)
    yield from figure_invariants.the_commands_agree(scenario, verdict, operator, final)
    for with_owner, outcome in outcomes.items():
        found = [
            *invariants.nothing_is_invented(scenario, outcome),
            *invariants.snapshots_survive(scenario, outcome),
        ]
        # The owner's step says itself what the groups read again without it.
        measures = (*RECORDS, *GROUPS) if with_owner else RECORDS
        if InAdvice.GOOD_RECORD_REPLACED.applies(counts["good records replaced"]):
            measures = tuple(name for name in measures if name != "recoverable")
        found += invariants.the_impact_is_true(scenario, outcome, impact, measures)
        found += invariants.each_bound_is_true(scenario, outcome, impact, measures)
        if operator.recovered:
            report = operator.recovered.report
            found += invariants.a_complete_recovery_has_every_record(scenario, outcome, report)
        if not with_owner:
            step = next(step for step in verdict["way_out"] if step["owner"])
            found += invariants.the_cost_without_the_owner_is_true(scenario, outcome, impact, step)
        if with_owner:
            may_repeat = witnessed and witnesses.has_ambiguous_tail("rides")
            found += invariants.harmless_accidents_cost_nothing(scenario, outcome, may_repeat)
            accepted = _outcome(scenario, operator.logs) if changing else outcome
            found += copy_invariants.nothing_in_a_copy_is_lost(scenario, accepted, gains)
            found += copy_invariants.offers_cost_nothing(scenario, outcome, accepted)
            found += copy_invariants.recovery_steps_restore_what_is_lost(scenario, outcome, verdict)
            found += step_invariants.the_steps_are_the_best_route(
                scenario, outcome, accepted, offers
            )
            found += step_invariants.no_group_skips_a_record(
                scenario, outcome, verdict, operator.recovered
            )
            found += witness_invariants.no_offer_repeats_the_steps(
                scenario, verdict, operator, outcome
            )
            found += witness_invariants.wanted_orphans_come_back(scenario, outcome)
            if restart:
                found += restarts.check_restarted_application(scenario, outcome)
            if other:
                counts["compared with a recovery"] += 1
                recovered, report = other
                found += invariants.a_complete_recovery_has_every_record(
                    scenario, recovered, report
                )
                found += step_invariants.a_recovery_is_no_better(
                    scenario, outcome, recovered, offers
                )
        yield from found
    if not changing:
        offset_invariants.the_next_backup_passes(scenario, operator, counts)


def measure_ratios(counts):
    named = counts["named correctly"] / counts["with a trace"] if counts["with a trace"] else 1
    yield f"{named:6.1%} of the incidents with a trace are named correctly", named >= MIN_NAMED
    figures = sum(count for name, count in counts.items() if name.startswith("figures"))
    yield f"{counts['figures: exact'] / max(figures, 1):6.1%} of the figures are exact", True


CAMPAIGN = Campaign(
    "campaigns.incidents.advice",
    check_seed,
    [*KeptOffsets, *InAdvice, *AfterRestart],
    default_count=500,
    per_history=PER_HISTORY,
    measure_ratios=measure_ratios,
    has_both_stores=True,
)
run = CAMPAIGN.run

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--show", action="store_true", help="print each accident and its verdict")
    raise SystemExit(CAMPAIGN.main(parser))
