-- Let SQLite store how many rows a segment, a partition and a group typically have. Without these
-- statistics, it reads all records for a query about one partition.

-- A sample keeps an update from reading every index.
pragma analysis_limit = 1000;
analyze;

-- SQLite compares all pairs of records in a join by key if it believes that segments are small. The
-- sample suggests that, because it ends within the first large segment, and so does the average if
-- there are many idle partitions. So state the size of the segment in which a typical record is.
-- But a topic must not seem to have more than a quarter of the records, unless the average says so,
-- or SQLite would read them all for a small topic.
update sqlite_stat1
set stat = (
    -- The number of rows, the rows for each file, and those for each position or offset in it.
    select printf('%d %d 1', records, max(1, average, min(typical, average * topics / 4)))
    from (
        select sum(loaded) as records, avg(loaded) as average, count(distinct topic) as topics,
            total(loaded * loaded) / sum(loaded) as typical
        from (
            select topic, records * exists (
                select 1 from _record_rows where file_id = s.file_id
            ) as loaded
            from segments as s
        )
    )
)
where tbl = '_record_rows';
