-- Why the history of groups has a gap, if damage can explain it. Otherwise there is no row.
select iif(
    exists (
        select 1 from "{schema}".files
        where topic = '__consumer_offsets' and marker_bytes is not null
    ),
    'because __consumer_offsets is damaged, or because compaction has removed them',
    'probably because __consumer_offsets is damaged'
)
where exists (
    select 1 from "{schema}".findings
    where path >= '__consumer_offsets/' and path < '__consumer_offsets0' and path like '%.log'
      and (severity = 'error' or effect in ('refuses', 'data_missing'))
)
