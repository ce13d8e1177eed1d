-- The lifecycle epoch to which the records of a row of `topics` belong. A truncation writes its
-- marker last. While the manifest is ahead of it, the logs can be of either epoch, so this is null.
iif(lifecycle_epoch > coalesce(marker_epoch, 1), null, coalesce(marker_epoch, 1))
