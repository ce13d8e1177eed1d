"""What an operator must know before sending saved records to a topic that has newer ones."""

from __future__ import annotations

from cursus.replay.plan import Plan


def warn_of_order(topic: str, *plans: Plan) -> str:
    """Sentences with a space at their end if one of the directories compacts ``topic``."""
    found = (plan.manifest.by_name.get(topic) for plan in plans)
    if not any(item and "compact" in item.policy.cleanup_policy for item in found):
        return ""
    return (
        "The topic is compacted, so a saved record that you send replaces the newer value of its "
        "key. Stop its applications, keep its present records with `cursus consume --jsonl`, and "
        "send those again last. "
    )
