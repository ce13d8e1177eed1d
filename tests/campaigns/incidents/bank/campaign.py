"""Damage a bank's store twice, follow the verdict's advice, and check what the bank sees."""

import argparse
import tempfile
from pathlib import Path

from campaigns.incidents.bank.history_trial import FIRST_SEED, HistoryTrial
from campaigns.incidents.bank.trial import MAX_RATIO, SECTORS, Trial
from campaigns.incidents.exemptions import AfterRestart, InBank
from campaigns.incidents.seeds import Campaign


def check_seed(result, keep: Path | None = None, checksums=False):
    """Yield the violations of a seed. Its files stay in ``keep``, if given."""
    seed = result.seed
    with tempfile.TemporaryDirectory() as name:
        work = keep.resolve() / str(seed) if keep else Path(name) / "work"
        work.mkdir(parents=True)
        trial = (HistoryTrial if seed >= FIRST_SEED else Trial)(
            seed, work, keeps_evidence=bool(keep), checksums=checksums
        )
        result.story, result.counts = trial.story, trial.counts
        yield from trial.run()
    if keep:
        print(result.describe(), flush=True)


def measure_ratios(counts):
    ratio = counts[f"{SECTORS}: listed"] / max(counts[f"{SECTORS}: really incomplete"], 1)
    text = f"{ratio:6.2f} listed for each really incomplete transaction, with {SECTORS}"
    yield text, ratio <= MAX_RATIO


CAMPAIGN = Campaign(
    "campaigns.incidents.bank.campaign",
    check_seed,
    [*InBank, *AfterRestart],
    measure_ratios=measure_ratios,
    has_both_stores=True,
)

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=Path, help="keep the files here, and print each story")
    raise SystemExit(CAMPAIGN.main(parser))
