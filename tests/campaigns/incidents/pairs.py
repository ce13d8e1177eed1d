"""A further accident must not remove the warning about lost records.

This invariant needs no broker, so each seed tries many further accidents.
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
from campaigns.incidents.history import put
from campaigns.incidents.scenarios import ENDINGS, WEIGHTS, FaultScenario, NoFileError

#: The accidents that can lose records.
FIRST = ["copy_while_running", "old_part", "lose", "lose_topic", "zero_records", "zero_events"]
#: The machine is not part of the files, and the other one left out would name another backup.
FURTHER = [
    name
    for name in WEIGHTS
    if name not in {*ENDINGS, "forbid_writing", "fill_disk", "zero_backed_up"}
]


def run(seeds, further=FURTHER) -> tuple[Counter, list[str]]:
    """Count the pairs, and describe each that breaks the invariant."""
    counts, broken = Counter(), []
    for seed in seeds:
        name = FIRST[seed % len(FIRST)]
        first = FaultScenario(seed, history(seed // PER_HISTORY, False), chosen=[name])
        with tempfile.TemporaryDirectory() as work:
            backups = [Path(work, f"backup-{number}") for number in range(len(first.copies))]
            for files, path in zip(first.backups, backups, strict=True):
                put(files, path)
            gone = _gone(first)
            warned = gone & _announced(first, backups, gone) if gone else None
            for both in _followed(first, further) if warned else ():
                due = {place: warned[place] for place in warned if _still_shows(first, both, place)}
                counts["pairs" if due else "pairs without evidence"] += 1
                if due and (lost := Counter(due) - _announced(both, backups, due)):
                    broken.append(f"seed {seed}, {both.story}\n    no longer counts {dict(lost)}")
                    print(broken[-1], flush=True)
    return counts, broken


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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=300)
    options = parser.parse_args()
    counts, broken = run(range(options.first, options.first + options.count))
    print(*(f"{counts[name]:6} {name}" for name in sorted(counts)), sep="\n")
    print(f"{len(broken):6} broke the invariant")
    return 1 if broken else 0


if __name__ == "__main__":
    raise SystemExit(main())
