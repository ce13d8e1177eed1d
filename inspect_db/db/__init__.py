"""Open a built database, and read the records that it points to."""
