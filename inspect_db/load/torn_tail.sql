-- Is the only damage of a row of `partitions` an unfinished last record that was never acknowledged?
(
    cut_position is not null and damaged_offsets = 1 and readable and not missing_offsets
    and not unreachable_records and coalesce(hwm_checkpoint, 0) <= log_end
)
