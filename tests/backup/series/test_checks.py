"""How a series reads the verdict on its new backup."""

from cursus.backup.series import checks
from cursus.backup.series.decisions import Outcome
from cursus.backup.staging import Backup


def test_an_undetermined_verdict_does_not_make_a_good_backup(monkeypatch):
    lists = "offers offset_gaps comparisons differences snapshot_differences findings incidents"
    document = {
        name: [] for name in (*lists.split(), "lost_keys", "removed_topics", "verified_backups")
    }
    document |= {"verdict": "undetermined", "data_may_be_missing": False, "behind_backup": False}
    monkeypatch.setattr(checks, "request_verdict", lambda *_, **__: document | {"validation": None})
    verdict, _ = checks.check_backup({}, Backup("new", 0, 0, False, ()), [])
    assert verdict.outcome is Outcome.NO_RESULT
