"""Which findings can mean that data is lost. Every command takes its answer from here.

Source: docs/spec/README.md, decisions 23, 61 and 65.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cursus.catalogue import FINDINGS
from cursus.findings import Finding
from cursus.formats.topic_manifest import TopicDefinition

_GRAVE: Final = frozenset({"refuses", "unknown", "data_missing", "repairs"})
#: A broker starts with these findings, because a crash or a deliberate change can cause them. A
#: loss can cause them too, so no command may say "clean", "ready" or "complete".
_SIGNS: Final = frozenset(
    {
        "archived_while_written",
        "committed_offset_behind_journal",
        "committed_offset_out_of_range",
        "index_without_log",
        "log_head_missing",
        "nested_log_directory",
        "offsets_without_registration",
        "partition_log_missing",
        "segment_ends_early",
        "snapshot_file_damaged",
        "snapshot_zeroed",
        "topic_entry_symlink",
        "transactional_id_epoch_behind_log",
        "txn_marker_decision_conflict",
    }
)
#: A write in progress looks like these signs, so they count only if no broker is running.
_SIGNS_AT_REST: Final = frozenset(
    {
        "hwm_checkpoint_ahead_of_log",
        "index_entry_beyond_log",
        "snapshot_record_torn",
        "stream_index_diverges_from_log",
        "txn_record_unresolved",
    }
)
_RUNNING: Final = "storage_in_use"
#: A backup that has changed may have lost anything, but the finding does not say what. So it is a
#: sign of loss, and no incident or route follows from it.
_CHANGED: Final = "backup_checksum_mismatch"
#: The codes of all findings that :func:`signs_of_loss` looks at.
SIGN_CODES: Final = _SIGNS | _SIGNS_AT_REST | {_RUNNING, _CHANGED}


def keeps_head(definition: TopicDefinition | None, *, internal: bool) -> bool:
    """Is it certain that retention has never removed the start of this topic's logs?

    After the first revision, the topic may have had another cleanup policy.
    """
    if internal or definition is None:
        return internal
    only_compacted = definition.policy.cleanup_policy == "compact" and definition.revision == 1
    return definition.event_sourcing or only_compacted


def signs_of_loss(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings that can mean missing data, even if a broker starts."""
    running = any(item.code == _RUNNING for item in findings)
    codes = _SIGNS if running else _SIGNS | _SIGNS_AT_REST
    signs = [item for item in findings if item.code in codes and not _is_explained(item)]
    # The detail is absent if a broker has run on the backup, which explains the change.
    return signs + [item for item in findings if item.code == _CHANGED and "changed" in item.detail]


def weighty(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings that stop a broker, make it repair a file, or can mean a loss."""
    signs = {id(item) for item in signs_of_loss(findings) if item.code != _CHANGED}
    return [
        item
        for item in findings
        if (item.effect in _GRAVE or id(item) in signs) and not item.detail.get("explained")
    ]


def is_grave(item: Finding) -> bool:
    """Like :func:`weighty`, but also in files that a broker would not open or is still writing.

    A salvage needs this, because it also saves the records of such files.
    """
    if {item.effect, FINDINGS[item.code].effect} & _GRAVE:
        return True
    return (item.code in _SIGNS or item.code in _SIGNS_AT_REST) and not _is_explained(item)


def _is_explained(item: Finding) -> bool:
    if item.code == "committed_offset_out_of_range":  # retention has overtaken the group
        return int(str(item.detail.get("offset", 0))) <= int(str(item.detail.get("log_end", 0)))
    return bool(item.detail.get("explained"))
