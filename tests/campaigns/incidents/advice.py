"""Run incidents, follow the verdict's advice, and compare the result with the ledger."""

import argparse
import json
import subprocess
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import lru_cache, partial
from itertools import groupby
from multiprocessing import get_context
from pathlib import Path

from campaigns.incidents import (
    access_invariants,
    copy_invariants,
    figure_invariants,
    restarts,
    step_invariants,
    witness_invariants,
)
from campaigns.incidents import advice_invariants as invariants
from campaigns.incidents.days import PER_HISTORY, WITNESSED_FROM, run_days
from campaigns.incidents.recovery import (
    Operator,
    changes_the_broker,
    recover_and_run_days,
    resume_application,
)
from campaigns.incidents.scenarios import AFTER_A_RECOVERY, WEIGHTS, FaultScenario, is_at
from campaigns.incidents.witnesses import BackupFaultScenario

RECORDS = ("lost", "recoverable", "missing_versions")
GROUPS = ("read_again", "never_read")
MACHINE = ("permissions", "space")


@lru_cache(maxsize=2)
def history(number, recovered=False):
    with tempfile.TemporaryDirectory() as name:
        if recovered:
            return recover_and_run_days(number, history(number, False), Path(name))
        return run_days(number, Path(name) / "logs")


def scenario_for_seed(seed, only=WEIGHTS):
    """Return the fault scenario of a seed. Its ``story`` describes the injected faults."""
    days = history(seed // PER_HISTORY, is_at(AFTER_A_RECOVERY, seed, only))
    if restarts.is_restarted(seed):
        return restarts.RestartScenario(seed, days)
    return (
        BackupFaultScenario(seed, days)
        if seed >= WITNESSED_FROM
        else FaultScenario(seed, days, only)
    )


def run(seeds, show=False, only=WEIGHTS, log=None) -> tuple[Counter, list[str]]:
    """Count the outcomes, and describe each incident that breaks an invariant.

    ``log`` is a file that gets a line of JSON for each seed.
    """
    total, broken = Counter(), []
    for seed in seeds:
        scenario, counts = scenario_for_seed(seed, only), Counter()
        story = f"seed {seed}, {scenario.story}"
        with tempfile.TemporaryDirectory() as name:
            operator = Operator(Path(name), scenario)
            if show:
                print(story, operator.verdict(""), sep="\n")
            violations = []
            try:
                violations += _check(scenario, operator, counts, story)
            except Exception as error:
                violations.append(f"{error!r:.900}")
        counts.update({"incidents": 1, "after a recovery": bool(scenario.earlier)})
        counts["aged"] += scenario.days.aged
        text = "\n    ".join([story, *dict.fromkeys(violations)])
        if violations:
            broken.append(text)
        if violations or counts["good records replaced"]:
            print(text if violations else f"{story}\n    a good record is replaced", flush=True)
        total.update(counts)
        if log:
            line = {"seed": seed, "broken": bool(violations), "text": text, "counts": +counts}
            with log.open("a") as file:
                file.write(json.dumps(line) + "\n")
    return total, broken


def read_results(log, seeds):
    """The last result of each of the seeds that an earlier run has written to ``log``."""
    lines = map(json.loads, log.read_text().splitlines() if log and log.exists() else ())
    return {line["seed"]: line for line in lines if line["seed"] in seeds}


def _outcome(scenario, logs):
    return witness_invariants.as_written(scenario, resume_application(logs, scenario.ledger), logs)


def _check(scenario, operator, counts, story):
    verdict = json.loads(operator.verdict())
    yield from copy_invariants.the_verdict_is_about_the_files(verdict, operator)
    yield from copy_invariants.a_salvage_knows_what_it_lacks(scenario, operator)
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
    if scenario.full and any("no place for new files" in it["text"] for it in verdict["way_out"]):
        verdict = json.loads(operator.verdict())  # as the way out says, now that there is room
    impact, named = verdict["impact"], {item["kind"] for item in verdict["incidents"]}
    hidden = [item for item in scenario.accidents if not item.trace(scenario.traces)]
    # Only an accident that costs something and leaves no trace excuses a wrong impact.
    excused = not all(accident.harmless for accident in hidden)
    untrue = list(invariants.named_incidents_happened(scenario, named))
    yield from untrue
    if not (scenario.changes or scenario.lost_keys):  # the other commands take no backup
        yield from invariants.all_commands_agree(verdict, operator)
    due = {item.names[0] for item in scenario.accidents if item not in hidden}
    counts.update(f"no trace: {accident.names[0]}" for accident in hidden)
    counts["excused"] += excused
    if due:
        right = due <= named and not untrue
        counts.update({"with a trace": 1, "named correctly": right})
        if due - named:
            print(
                f"{story}\n    not named: {sorted(due - named)}, only {sorted(named)}", flush=True
            )
    counts.update(f"figures: {row['precision']}" for row in impact)
    if not excused:
        yield from invariants.no_figure_is_needlessly_unknown(scenario, impact)
    if scenario.expects and any(" recover " in (it["command"] or "") for it in verdict["way_out"]):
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
    if witnessed:
        witness_invariants.restore_orphans(scenario, verdict, operator)
        yield from witness_invariants.the_chosen_records_are_served(
            witnesses, verdict, operator, counts
        )
        yield from witness_invariants.lost_compaction_is_announced(scenario, verdict, operator)
    if operator.recovered:
        counts["recoveries"] += 1
        yield from figure_invariants.the_result_is_predicted(
            verdict, announces_doubt, operator.recovered.report
        )
        yield from step_invariants.both_lists_have_the_same_numbers(verdict, operator.recovered)
        yield from access_invariants.a_result_names_what_it_opens(scenario, operator.recovered)
    counts.update(filter(None, [operator.killed]))
    offers = [item for item in verdict["offers"] if item["kind"] not in MACHINE]
    counts.update(f"offers: {item['kind']}" for item in verdict["offers"])
    # Some offers change the broker's data, and the way out is judged without them.
    if changing := any(changes_the_broker(item["command"] or "") for item in offers):
        results[True] = operator.work / "unasked"
        subprocess.run(["cp", "-a", operator.logs, results[True]], check=True)
    gains = operator.accept(offers)
    outcomes = {with_owner: _outcome(scenario, logs) for with_owner, logs in results.items()}
    yield from figure_invariants.the_commands_agree(scenario, verdict, operator, outcomes)
    for with_owner, outcome in outcomes.items():
        found = [
            *invariants.nothing_is_invented(scenario, outcome),
            *invariants.snapshots_survive(scenario, outcome),
        ]
        if not excused:
            # The owner's step says itself what the groups read again without it.
            measures = (*RECORDS, *GROUPS) if with_owner else RECORDS
            if counts["good records replaced"]:  # no file shows that, and ``run`` reports it
                measures = tuple(name for name in measures if name != "recoverable")
            found += invariants.the_impact_is_true(scenario, outcome, impact, measures)
            found += invariants.each_bound_is_true(scenario, outcome, impact, measures)
        if not with_owner and not excused:
            step = next(step for step in verdict["way_out"] if step["owner"])
            found += invariants.the_cost_without_the_owner_is_true(scenario, outcome, impact, step)
        if with_owner:
            may_repeat = witnessed and witnesses.has_ambiguous_tail("rides")
            counts["repeats after an ambiguous last record"] += bool(
                may_repeat and outcome.paid_twice
            )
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
                found += step_invariants.a_recovery_is_no_better(scenario, outcome, other, offers)
        yield from found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=500)
    parser.add_argument("seeds", type=int, nargs="*", help="instead of --first and --count")
    parser.add_argument("--show", action="store_true", help="print each accident and its verdict")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes")
    parser.add_argument("--log", type=Path, help="append each result, and skip the seeds it has")
    options = parser.parse_args()
    seeds = options.seeds or range(options.first, options.first + options.count)
    done = read_results(options.log, seeds)
    left = (seed for seed in seeds if seed not in done)
    parts = [list(part) for _, part in groupby(left, lambda seed: seed // PER_HISTORY)]
    counts = sum((Counter(line["counts"]) for line in done.values()), Counter())
    broken = [line["text"] for line in done.values() if line["broken"]]
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        for more, stories in pool.map(partial(run, show=options.show, log=options.log), parts):
            counts.update(more)
            broken += stories
    print(*(f"{counts[name]:6} {name}" for name in sorted(counts)), sep="\n")
    named = counts["named correctly"] / max(counts["with a trace"], 1)
    figures = sum(count for name, count in counts.items() if name.startswith("figures"))
    print(f"{named:6.1%} of the incidents with a trace are named correctly")
    print(f"{counts['figures: exact'] / max(figures, 1):6.1%} of the figures are exact")
    print(f"{len(broken):6} broke an invariant")
    return 1 if broken or (counts["with a trace"] and named < 0.9) else 0


if __name__ == "__main__":
    raise SystemExit(main())
