-- The time at which the last of some gaps ended, or null if the end of one is unknown. A clock can
-- have gone back during a gap, and a record without a time has one from the year 1 or 1970. The
-- span of time does not count here, because the note promises that nothing later is missing.
iif(min(coalesce(ended, '')) >= '1971', max(max(ended, coalesce(began, ''))), null)
