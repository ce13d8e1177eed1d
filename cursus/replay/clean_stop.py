"""Tell from a startup check whether the broker was stopped cleanly.

Only then do the checkpoints and the checksums show where a log that has lost its end had ended.

Source: docs/spec/README.md, decision 98.
"""

from typing import Final

from cursus import layout
from cursus.catalogue import INCIDENTS, Trait, codes_with
from cursus.replay.plan import Plan

#: Findings that a clean stop does not leave. A missing checkpoint may not have been written yet.
_SIGNS_OF_NO_CLEAN_STOP: Final = frozenset(
    {code for code, kind in INCIDENTS.items() if kind == "crash"} - codes_with(Trait.TORN_WRITE)
    | {"hwm_checkpoint_missing", "archived_while_written"}
)


def may_checkpoints_lag(plan: Plan) -> bool:
    """Does any file show that the broker did not write its checkpoints when it stopped?"""
    # A file that ends below its checkpoint was truncated afterwards, so only these can be torn.
    last_written = {layout.JOURNAL}
    for partition in plan.partitions.values():
        log, checkpoint = partition.log, partition.hwm.written
        if checkpoint is not None and checkpoint < log.log_end:
            return True
        if log.active and (checkpoint or 0) <= log.active.expected_next:
            last_written.add(log.active.segment.path)
    return any(
        item.code in _SIGNS_OF_NO_CLEAN_STOP
        or (item.code in codes_with(Trait.TORN_WRITE) and item.path in last_written)
        for item in plan.findings
    )
