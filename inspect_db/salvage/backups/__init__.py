"""Compare a log directory with its backups, and decide what a salvage may take from them.

``copies`` opens the backups. ``comparison`` decides whether they hold the same logs, from the
records that ``shared_records`` compares. ``scrub`` chooses the right version of each differing
record, and ``from_copies`` chooses settings and groups. ``leftovers`` describes what remains only
in a backup, and ``snapshots`` compares the snapshots of aggregates. ``superseded`` sets aside the
backups from before an earlier recovery.
"""
