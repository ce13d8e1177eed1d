"""``recover`` validates with the scans of its startup plan, which must not change the answer."""

import pytest
from support.fixture_cases import FIXTURES

from cursus.evidence.backup_validation import backup_document, validate_backup
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.inventory import InventoryError
from cursus.replay import startup
from inspect_db import fixtures


def answer(log_dir, *, planned):
    try:
        with LogDirectory.at(str(log_dir)) as evidence:
            report = validate_backup(evidence, startup.plan(evidence) if planned else None)
    except (InventoryError, LogDirectoryError) as error:
        return str(error)
    return report.problem, backup_document(report)


@pytest.mark.slow
@pytest.mark.sample(every=8)
@pytest.mark.parametrize("fixture", FIXTURES, ids=lambda fixture: fixture.name)
def test_the_answer_is_that_of_a_second_scan(fixture, tmp_path):
    log_dir = fixtures.materialise(fixture, tmp_path)
    assert answer(log_dir, planned=True) == answer(log_dir, planned=False)


def test_only_the_offsets_topic_is_read_again(tmp_path, monkeypatch):
    fixture = next(item for item in FIXTURES if item.name == "written-by-0.4.0")
    with LogDirectory.at(str(fixtures.materialise(fixture, tmp_path))) as evidence:
        plan, scan, topics = startup.plan(evidence), LogDirectory.scan, set()

        def noted(self, ref, *others):
            topics.add(ref.topic)
            return scan(self, ref, *others)

        monkeypatch.setattr(LogDirectory, "scan", noted)
        assert validate_backup(evidence, plan).ready
    assert topics == {"__consumer_offsets"}
