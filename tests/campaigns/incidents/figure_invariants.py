"""Invariants for ``advice.py``: the verdict, ``recover`` and ``replace`` report equal results.

Each yields a message for each violation.
"""

import re
from collections import Counter

from campaigns.incidents.advice_invariants import LOST, bounds
from campaigns.incidents.exemptions import InAdvice

#: The kinds of ``missing`` in the report of a recovery that are about lost records.
MISSING_RECORDS = (
    "changed",
    "lost",
    "unknown_end",
    "held_back",
    "possibly_lost",
    "doubtful",
    "left_out",
)


def the_commands_agree(scenario, verdict, operator, outcome):
    """Yield each count on which the commands disagree."""
    if operator.recovered:
        yield from _lost_records(verdict["impact"], operator.recovered)
        yield from _records_afterwards(operator, outcome)
        yield from _records_now(scenario, operator.plan_of_replace)


def announces_doubt(verdict, operator):
    """Does a verdict without lost records say that a command will warn? Ask before the steps."""
    recovers = verdict["remedy"] in {"rebuild", "recover"}
    if not recovers or any(row["measure"] in LOST for row in verdict["impact"]):
        return False
    text = " ".join(operator.verdict("--all").split())
    return "`recover` will warn" in text or "`cursus repair` will warn" in text


def the_result_is_predicted(verdict, announces_doubt, report):
    """The verdict expects lost records if and only if ``recover`` reports that some may be."""
    expected = [row for row in verdict["impact"] if row["measure"] in LOST]
    reported = [item for item in report["missing"] if item["kind"] in MISSING_RECORDS]
    if (expected or announces_doubt) and not reported:
        yield f"the verdict expects a loss, but recover reports none: {expected[:1]}"
    # The figures omit what only a backup has. The verdict offers a command for that.
    is_in_backup = any(item["copy"] for item in verdict["offers"])
    if reported and not (
        expected or announces_doubt or InAdvice.OFFER_OF_A_BACKUP.applies(is_in_backup)
    ):
        yield f"the verdict expects no loss, but recover reports one: {reported[0]}"


def _numbers(pattern, text):
    return [int(number.replace(",", "")) for number in re.findall(pattern, text)]


def _lost_records(impact, recovery):
    rows = [bounds(row) for row in impact if row["measure"] in LOST]
    if recovery.report["complete"] and (least := sum(low for low, _ in rows)):
        yield f"the verdict counts {least} lost records, but the recovery is complete"
    for item in recovery.report["missing"]:
        if item["kind"] == "lost":
            if item["text"] not in " ".join(recovery.screen.split()):
                yield "the screen of recover lacks the count of lost records"
            # A count of offsets includes those of markers, which the verdict leaves out.
            most = sum(high for _, high in rows)
            if item["count"] > most and not InAdvice.COUNT_OF_OFFSETS.applies(
                "offset" in item["text"]
            ):
                yield f"recover counts {item['count']} lost records, the verdict at most {most}"


def _records_afterwards(operator, outcome):
    """When ``replace`` finishes an interrupted run, it may no longer know the old directory."""
    report, plan = operator.recovered.report, operator.plan_of_replace
    interrupted = (operator.killed or "").startswith("cursus replace")
    served = Counter(entry.topic for entry in outcome.served)
    reported = Counter({item["topic"]: item["records"] for item in report["topics"]})
    if reported != served or report["records"] != served.total():
        yield f"recover counts {dict(reported)}, but the broker serves {dict(served)}"
    planned = _numbers(r"Readable records: [\d,]+ now, ([\d,]+) afterwards", plan)
    has_no_plan = interrupted or operator.has_repaired
    if planned != [served.total()] and (planned or not has_no_plan):
        yield f"replace counts {planned} records afterwards, but the broker serves {served.total()}"
    for topic, count in re.findall(r"^ +(\w+): \d+ now, (\d+) afterwards", plan, re.MULTILINE):
        if int(count) != served[topic]:
            yield f"replace counts {count} of {topic}, but the broker serves {served[topic]}"


def _records_now(scenario, plan):
    """The old directory cannot have more records than the application has written."""
    ledger = scenario.ledger
    left = (it for it in ledger.removed if it.value.encode() in scenario.traces.log(f"{it.topic}/"))
    written = Counter(entry.topic for entry in {*ledger.records, *scenario.older.records, *left})
    for topic, count in re.findall(r"^ +(\w+): (\d+) now", plan, re.MULTILINE):
        if int(count) > written[topic]:
            yield f"replace counts {count} records of {topic} now, but only {written[topic]} exist"
    for count in _numbers(r"Readable records: ([\d,]+) now", plan):
        if count > written.total():
            yield f"replace counts {count} records now, but only {written.total()} exist"
