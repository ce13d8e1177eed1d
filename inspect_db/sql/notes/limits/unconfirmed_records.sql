-- The groups with records that an earlier release has marked as unconfirmed.
select group_name from (
    select group_name from "{schema}".snapshot_runs where unconfirmed
    union select group_name from "{schema}".lifecycle_records where state = 'unconfirmed'
) where :group is null or group_name = :group
