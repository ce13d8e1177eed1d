"""Find the contradictions on which a broker must refuse to start, independently of the product.

``invariants.py`` requires the verdict to refuse these directories. Each function implements one
decision of docs/spec/README.md, and yields the code of the refusal and a reason. As in ``proofs``,
only simple cases are considered, so an empty result does not mean that a broker can start.
"""

import json
import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any, Final

from campaigns.contradictions import encoding
from campaigns.contradictions.encoding import INTERNAL, LAST, MANIFEST
from campaigns.contradictions.proofs import Directory
from campaigns.contradictions.scene import Files

Refusal = Callable[[Directory], Iterator[tuple[str, str]]]


def _under_way(found: Directory, *states: str) -> Iterator[tuple[str, dict[str, Any]]]:
    for name, state in found.transactions.items():
        if state["state"] in states and not state["expired"]:
            yield name, state


def internal_topic(found: Directory) -> Iterator[tuple[str, str]]:
    """Find commits that have staged a record for the offsets topic.

    Source: docs/spec/README.md, decision 58.
    """
    for name, state in _under_way(found, "committing"):
        if any(item["Topic"] == INTERNAL for item in state["messages"]):
            yield "txn_internal_topic_reference", f"{name} stages a record for {INTERNAL}"


def counters(found: Directory) -> Iterator[tuple[str, str]]:
    """Find counters that have reached their maximum.

    Source: docs/spec/README.md, decision 59.
    """
    committed = encoding.committed(found.group_logs)
    last = {
        (value["group"], value["topic"])
        for log in found.group_logs
        for _, item in encoding.records(log)
        if (value := json.loads(item.payload)).get("revision") == LAST
    }
    for name, state in _under_way(found, "committing"):
        if state["revision"] == LAST:
            yield "counter_exhausted", f"the revision of {name} cannot be incremented"
        for item in state["offsets"]:
            group, topic = item["Group"], item["Topic"]
            if (group, topic) in last and item["Offset"] > committed.get(
                (group, topic, item["Partition"]), 0
            ):
                yield "counter_exhausted", f"{group}'s revision cannot be incremented for {name}"


def times(found: Directory) -> Iterator[tuple[str, str]]:
    """Find timestamps that are out of range. None of ours is in the year 0.

    Source: docs/spec/README.md, decision 64.
    """
    for name, state in found.transactions.items():
        try:
            datetime.fromisoformat(state["updated_at"]).astimezone(UTC)
        except ValueError, OverflowError:
            yield "txn_timestamps_invalid", f"{name} has the time {state['updated_at']}"


def marker_names(found: Directory) -> Iterator[tuple[str, str]]:
    """Check the names of compaction markers.

    Source: docs/spec/README.md, decision 66.
    """
    for path in found.files:
        matched = re.fullmatch(r"(.+\.log)\.compacted-([+ ]\d+|0\d+)", path)
        topic = path.partition("/")[0]
        if matched and matched[1] in found.files and topic in found.topics:
            yield "compaction_marker_invalid", path


def truncations(found: Directory) -> Iterator[tuple[str, str]]:
    """Check pending topic truncations.

    Source: docs/spec/README.md, decision 68.
    """
    declared = json.loads(found.files.get(MANIFEST) or b'{"topics":[]}')["topics"]
    for topic in declared:
        name, epoch = topic["name"], b"%d" % topic["lifecycle_epoch"]
        intent = found.files.get(f"{name}/.cursus_lifecycle_epoch.tmp") or b""
        if name in found.topics or name == INTERNAL or intent.strip() != epoch:
            continue
        for owner, state in _under_way(found, "open", "committing"):
            places = {item["Topic"] for item in [*state["messages"], *state["offsets"]]}
            if name in places:
                yield "truncation_blocked_by_transaction", f"{name}, by {owner}"


REFUSALS: Final[tuple[Refusal, ...]] = (
    internal_topic,
    counters,
    times,
    marker_names,
    truncations,
)


def reasons(files: Files) -> list[tuple[str, str]]:
    """Codes and reasons of everything that certainly stops a start."""
    found = Directory(files)
    return [item for refusal in REFUSALS for item in refusal(found)]
