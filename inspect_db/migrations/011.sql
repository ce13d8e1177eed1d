-- adds: offset_losses(possibly_skipped)

-- The totals and possibly_skipped are computed again, but the stored causes stay.
drop table if exists _group_totals;
create temp table kept_causes as select 1 from offset_losses where cause is not null limit 1;
