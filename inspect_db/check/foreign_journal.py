"""Treat a journal that is not this directory's as if the journal were missing.

The startup check believes the journal, so it blames the logs and the groups for every difference.
Each later step would then act on the commits and the consumer offsets of another history.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.replay.checks.transactions import make_empty_replay
from cursus.replay.plan import Plan
from cursus.replay.verdicts import JOURNAL_STEP

#: The findings in other files that rest on the journal.
_DERIVED_CODES: Final = frozenset({"committed_records_vanished", "txn_marker_decision_conflict"})


def disown_journal(plan: Plan, reason: str) -> Plan:
    """Return the plan without the journal and its findings, and with one that gives the reason."""
    missing = finding(
        "journal_missing_with_markers",
        layout.JOURNAL,
        message=f"the transaction journal is not used, because {reason}",
        step=JOURNAL_STEP,
        disowned=True,
    )
    others = (
        it for it in plan.findings if it.path != layout.JOURNAL and it.code not in _DERIVED_CODES
    )
    return replace(plan, journal=make_empty_replay(), findings=(*others, missing))


def find_disowned_journal(findings: Iterable[Finding]) -> Finding | None:
    """Return the finding that :func:`disown_journal` has added, if it is among these."""
    return next((it for it in findings if it.detail.get("disowned")), None)
