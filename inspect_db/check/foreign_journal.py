"""Treat a journal that is not this directory's as if the journal were missing.

The startup check believes the journal, so it blames the logs and the groups for every difference.
Each later step would then act on the commits and the consumer offsets of another history.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple, cast

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.replay.checks.transactions import make_empty_replay
from cursus.replay.plan import Plan
from cursus.replay.verdicts import JOURNAL_STEP

#: The findings in other files that rest on the journal.
_DERIVED_CODES: Final = frozenset({"committed_records_vanished", "txn_marker_decision_conflict"})


class Rejection(NamedTuple):
    """Why a journal is not used."""

    reason: str
    #: If the files leave open which side is wrong, the topics that may be older copies instead.
    doubted_topics: tuple[str, ...] = ()


def disown_journal(plan: Plan, rejection: Rejection) -> Plan:
    """Return the plan without the journal and its findings, and with one that gives the reason."""
    missing = finding(
        "journal_missing_with_markers",
        layout.JOURNAL,
        message=f"the transaction journal is not used, because {rejection.reason}",
        step=JOURNAL_STEP,
        disowned=True,
        doubted_topics=rejection.doubted_topics,
    )
    others = (
        it for it in plan.findings if it.path != layout.JOURNAL and it.code not in _DERIVED_CODES
    )
    return replace(plan, journal=make_empty_replay(), findings=(*others, missing))


def find_disowned_journal(findings: Iterable[Finding]) -> Finding | None:
    """Return the finding that :func:`disown_journal` has added, if it is among these."""
    return next((it for it in findings if it.detail.get("disowned")), None)


def list_doubted_topics(findings: Iterable[Finding]) -> tuple[str, ...]:
    """Return the ``doubted_topics`` of the rejection, if the journal is disowned."""
    disowned = find_disowned_journal(findings)
    return cast("tuple[str, ...]", disowned.detail["doubted_topics"]) if disowned else ()
