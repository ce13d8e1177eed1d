"""The columns with which a terminal and the browser begin each table and view.

Most tables are wider than a screen. So each entry names what identifies a row, and then what people
look for. CSV, JSON, pipes and ``select *`` keep the order of the schema.
"""

from collections.abc import Sequence
from typing import Final

from inspect_db.schema import schema_objects

LEADING_COLUMNS: Final = {
    "build": "verdict built_at log_dir records payload_bytes first_cause",
    "files": "file_id path kind size modified_at",
    "topics": "topic state declared_partitions cleanup_policy lifecycle_epoch",
    "partitions": "topic partition log_start log_end data_records readable",
    "segments": "topic partition base_offset state records size last_offset",
    "damage": "topic partition kind first_offset last_offset records",
    "lost_offsets": "topic partition first_offset last_offset reason lost_at",
    "removals": "topic partition first_offset last_offset cause removed_at exceeded_limit",
    "largest_records": "rank topic partition record_offset length",
    "appends": "topic partition appended_at first_offset records",
    "records": "topic partition record_offset state key payload appended_at payload_bytes",
    "inventory": "topic partition base_offset state record_count size log_start log_end hwm",
    "orphan_directories": "topic bytes records refuses",
    "orphan_contents": "topic answer named_topic records in_live_log only_here disk_bytes",
    "consumer_recovery": "ready phase failure restored_groups restored_offsets",
    "consumer_records": "log_partition log_offset type disposition state code key",
    "lifecycle_records": "group_name epoch type topic written_at disposition",
    "snapshots": "group_name topic epoch revision committed_at disposition",
    "snapshot_offsets": "file_id position partition committed_offset",
    "snapshot_runs": "group_name topic epoch first_revision last_revision",
    "initial_offsets": "topic partition committed_offset revision",
    "historical_offsets": "group_name topic partition committed_offset place unread",
    "consumer_groups": "group_name state topic epoch partition_count disputed",
    "group_lives": "group_name epoch topic state began ended",
    "committed_offsets": "group_name topic partition committed_offset unread place committed_at",
    "offset_losses": "group_name topic partition cause repeated_at_most possibly_skipped",
    "offset_history": "group_name topic partition committed_offset committed_at disposition",
    "group_partitions": "group_name topic partition committed_offset unread place committed_at",
    "historical_partitions": "group_name topic partition committed_offset place unread",
    "consumer_lag": "group_name topic partition committed_offset lag unread place",
    "lifecycle_epochs": "group_name epoch type topic written_at disposition",
    "offset_revisions": "group_name topic partition committed_offset committed_at epoch revision "
    "change disposition",
    "passed_records": "group_name topic partition record_offset passed_at delay_seconds "
    "at_most kind",
    "history_backups": "backup outcome records last_record_at",
    "history_gaps": "not_before not_after records",
    "journal_frames": "transactional_id state initialisation updated_at producer_epoch outcome",
    "transactions": "transactional_id state initialisation changed_at staged_records",
    "transaction_partitions": "transactional_id topic partition outcome written_records marker",
    "staged_records": "transactional_id topic partition outcome key payload in_log",
    "staged_offsets": "transactional_id group_name topic partition committed_offset",
    "producers": "topic partition producer effective_sequence effective_epoch",
    "producer_gaps": "topic partition producer first_missing last_missing",
    "checkpoints": "path kind stored actual difference",
    "aggregates": "topic partition key version",
    "aggregate_gaps": "topic partition key expected found",
    "aggregate_snapshots": "topic partition key version current payload_bytes",
    "committed_records": "topic partition record_offset key payload appended_at payload_bytes",
    "finding_codes": "code severity meaning effect",
    "findings": "finding_id severity code message path",
    "recovery_steps": "step name outcome",
    "recovery_actions": "step kind path message",
    "incidents": "number kind text path",
    "impact": "topic partition measure records precision group_name",
    "way_out": "step text command",
    "incomplete_transactions": "transactional_id topic partition certainty surviving_offsets",
    "operations": "at kind actor topic group_name description",
    "restores": "restored_at kind went_back_to source archive",
    "events": "at event who topic initialisation outcome",
    "later_consumer_records": "group_name type topic written_at current problem",
    "later_consumer_items": "role topic partition next_offset member transactional_id",
}


def order_columns(table: str, columns: Sequence[str]) -> list[str]:
    """Return ``columns`` with the leading ones of ``table`` first."""
    leading = [name for name in LEADING_COLUMNS.get(table, "").split() if name in columns]
    return leading + [name for name in columns if name not in leading]


def find_leading_columns(columns: Sequence[str]) -> list[str]:
    """Return the leading columns of the widest table that a result has whole, as after ``*``."""
    names = set(columns)
    tables = [item for item in schema_objects().values() if item.columns.keys() <= names]
    widest = max(tables, key=lambda item: len(item.columns), default=None)
    return LEADING_COLUMNS[widest.name].split() if widest else []
