"""The advice of a finding names the files and records that it is about, and is safe to follow."""

import shutil
from pathlib import Path

import pytest

from cursus.evidence.directory import LogDirectory
from cursus.replay import verdict_text
from cursus.replay.plan import Plan
from cursus.replay.startup import plan

FIXTURES = Path(__file__).resolve().parents[2] / "fixtures"
LOG = "partition_0_segment_{:020}.log"


def plan_startup(log_dir: Path) -> Plan:
    with LogDirectory.at(str(log_dir)) as evidence:
        return plan(evidence)


@pytest.mark.parametrize(
    ("case", "wrong", "right"),
    [
        ("segment-name-other-base", LOG.format(20), LOG.format(10)),
        (
            "compaction-marker-plus-sign",
            LOG.format(0) + ".compacted-+273",
            LOG.format(0) + ".compacted-273",
        ),
    ],
)
def test_the_right_name_is_given_and_helps(
    case: str, wrong: str, right: str, tmp_path: Path
) -> None:
    log_dir = tmp_path / "copy"
    shutil.copytree(FIXTURES / case / "log_dir", log_dir)
    cause = plan_startup(log_dir).first_cause
    assert cause is not None
    assert right in f"{cause.message} {cause.action}"
    (log_dir / "orders" / wrong).rename(log_dir / "orders" / right)
    assert plan_startup(log_dir).verdict == "starts_clean"


@pytest.mark.parametrize(
    ("case", "told"),
    [
        ("commit-lost-by-producers", "No action is needed"),
        ("producers-ahead", "Do not start the broker yet"),
    ],
)
def test_nobody_looks_for_records_that_a_commit_writes(case: str, told: str) -> None:
    cause = plan_startup(FIXTURES / case / "log_dir").first_cause
    assert cause is not None
    assert cause.code == "producer_checkpoint_ahead_of_log"
    assert told in cause.action


def test_repeated_advice_names_the_finding_that_has_it() -> None:
    found = plan_startup(FIXTURES / "json-oddities-in-offsets-topic" / "log_dir")
    lines = list(verdict_text.format_report(found))
    at = next(at for at, line in enumerate(lines) if "invalid_version_type" in line)
    assert lines[at + 2].strip() == "What to do: as for invalid_field_type above."
