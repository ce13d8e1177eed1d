-- adds: orphan_contents

-- Orphans were not compared with the live logs. Only the findings show the name in their records.
create table orphan_contents as
select
    +t.topic as topic,
    'unknown' as answer,
    coalesce(
        (
            select json_extract(f.detail, '$.found_topic') as found
            from findings as f
            join segments as s using (file_id)
            where s.topic = t.topic and f.code = 'record_identity_mismatch'
            group by found
            order by count(*) desc
        ),
        (select +t.topic from segments where topic = t.topic and reachable_records > 0)
    ) as named_topic,
    (select sum(records - control_records) from segments where topic = t.topic) as records,
    null as in_live_log,
    null as only_here,
    null as disk_bytes,
    'An earlier release built this database, and did not compare the files. Build it again.' as reason
from topics as t
where t.declared = 0 and t.segments > 0
  and not exists (select 1 from findings where code = 'manifest_missing_with_persisted_topics');

insert into _unrecorded values
    ('formats', 'the formats of other brokers that schema 8 decodes'),
    ('checks', 'the findings of the checks that came with schema 8');
