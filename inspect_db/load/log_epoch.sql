iif(lifecycle_epoch > coalesce(marker_epoch, 1), null, coalesce(marker_epoch, 1))
