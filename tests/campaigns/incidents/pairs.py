"""A further accident, or the start of a broker, must not remove the warning about lost records.

This invariant follows no recovery steps, so each seed tries many further accidents.
"""

import argparse
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path

from support.rides import verdict_document

from campaigns.incidents.advice import history
from campaigns.incidents.advice_invariants import LOST, bounds
from campaigns.incidents.days import PER_HISTORY
from campaigns.incidents.exemptions import InPairs
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.scenarios import (
    ENDINGS,
    WEIGHTS,
    FaultScenario,
    InjectedFault,
    NoFileError,
)
from campaigns.incidents.seeds import Campaign
from cursus.broker.blocking import BlockingRuntime

#: The accidents that can lose records.
FIRST = ["copy_while_running", "old_part", "lose", "lose_topic", "zero_records", "zero_events"]
#: The machine is not part of the files, and the other one left out would name another backup.
FURTHER = [
    name
    for name in WEIGHTS
    if name not in {*ENDINGS, "forbid_writing", "fill_disk", "zero_backed_up"}
] + ["start_broker"]


class PairScenario(FaultScenario):
    def start_broker(self):
        """This is no accident, but the repairs of a start can remove evidence too."""
        with tempfile.TemporaryDirectory() as work:
            put(self.files, Path(work))
            with BlockingRuntime.start(work, self.days.settings) as runtime:
                if not runtime.ready:
                    raise NoFileError
            self.files = copy_of(Path(work))
        return InjectedFault("a broker started", (), lambda _: False)


def check_seed(result, further=FURTHER, checksums=False):
    """Count the pairs of a seed, and describe each that breaks the invariant."""
    seed = result.seed
    name = FIRST[seed % len(FIRST)]
    first = PairScenario(seed, history(seed // PER_HISTORY, False, checksums), chosen=[name])
    result.story.append(first.story)
    with tempfile.TemporaryDirectory() as work:
        backups = [Path(work, f"backup-{number}") for number in range(len(first.copies))]
        for files, path in zip(first.backups, backups, strict=True):
            put(files, path)
        gone = _gone(first)
        warned = gone & _announced(first, backups, gone) if gone else None
        for both in _followed(first, further) if warned else ():
            due = {place: warned[place] for place in warned if _still_shows(first, both, place)}
            InPairs.LOST_EVIDENCE.applies(len(due) < len(warned))
            result.counts["pairs" if due else "pairs without evidence"] += 1
            if due and (lost := Counter(due) - _announced(both, backups, due)):
                yield f"{both.accidents[-1].story}: no longer counts {dict(lost)}"


def _followed(first, names):
    for name in names:
        with suppress(NoFileError):
            yield first.followed_by(name)


def _gone(scenario):
    """The number of records of each partition that neither a file nor a copy has."""
    everything = (
        data for files in (scenario.files, *scenario.backups) for data, _ in files.values()
    )
    left = b"".join(everything)
    return Counter(it[:2] for it in scenario.ledger.records if it.value.encode() not in left)


def _announced(scenario, backups, gone):
    """For each partition, how many of the records in ``gone`` the verdict allows to be lost."""
    with tempfile.TemporaryDirectory() as work:
        put(scenario.files, Path(work, "logs"))
        impact = verdict_document(Path(work, "logs"), *backups)["impact"]
    most = Counter()
    for row in (row for row in impact if row["measure"] in LOST):
        for topic, partition in gone:
            if row["topic"] in {None, topic} and row["partition"] in {None, partition}:
                most[topic, partition] += bounds(row)[1]
    return most


def _still_shows(first, both, place):
    """Has the further accident left the evidence that the records of a partition are lost?"""
    before, after = first.traces, both.traces
    if first.accidents[0].names[0] == "damaged_bytes":
        return first.touched <= both.unmoved.keys()
    # An old journal shows that any log can be older than the others.
    old_journal = before.journal_behind_logs() and after.journal_behind_logs()
    if old_journal and before.journal == after.journal:
        return True
    shown = before.mentioned(*place)
    return bool(shown) and shown <= after.mentioned(*place)


CAMPAIGN = Campaign(
    "campaigns.incidents.pairs",
    check_seed,
    [*InPairs],
    per_history=PER_HISTORY,
    has_both_stores=True,
)
run = CAMPAIGN.run

if __name__ == "__main__":
    raise SystemExit(CAMPAIGN.main(argparse.ArgumentParser(description=__doc__)))
