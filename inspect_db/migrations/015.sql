-- adds: group_lives(grown_from)
-- removes: build(records_mode) topics(directory storage_partitions) partitions(internal
-- removes: first_offset record_count segment_count deleted_count damaged) segments(deleted
-- removes: record_count expected_next missing_offsets unreachable_records) lifecycle_records(length
-- removes: log_partition log_offset timestamp canonical) initial_offsets(item_partition
-- removes: item_offset) historical_offsets(item_offset) consumer_groups(floor committed_partitions
-- removes: recovered) committed_offsets(recovered) history_backups(unconfirmed)
-- removes: history_gaps(unconfirmed) journal_frames(epoch salvage) transactions(epoch created_at
-- removes: updated_at) transaction_partitions(epoch open_records first_open_offset)
-- removes: aggregate_gaps(length) unreachable_runs(file_id position length records first_offset
-- removes: last_offset) producer_runs(topic partition producer epoch first_sequence last_sequence
-- removes: first_offset last_offset records gaps duplicates) file_blocks persistence_unit
-- removes: declared_without_storage segment_sums index_findings record_rows record_shapes
-- removes: aggregate_events recovered consumer_status replayed_groups replayed_offsets
-- removes: replayed_revisions offset_snapshots offset_snapshot_items fenced_snapshots
-- removes: epoch_conflicts revision_conflicts dropped_partitions offset_regressions producer_states
-- removes: transaction_offsets open_transactions

-- A restore may have abandoned a record from a backup that no newer copy confirms. Like a record in
-- a deleted segment, it stays in the tables, and counts for nothing. So its span is a gap.
update _consumer_records set state = 'deleted' where file_id < 0 and state = 'unconfirmed';
update lifecycle_records set state = 'deleted' where state = 'unconfirmed';
update history_gaps set records = records + unconfirmed where unconfirmed;
