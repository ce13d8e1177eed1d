"""Compare a log directory with its backups, and decide what a salvage may take from them.

Start with ``choice``, which opens the ``copies``. ``superseded`` sets aside those from before an
earlier recovery. ``comparison`` decides whether the others hold the same logs, from the records
that ``shared_records`` compares.

``mismatch`` decides between a log and its checksums where no record passes.

``originals`` replaces the records that fail their checksums, ``backfill`` fills gaps, ``given_up``
says which copies may replace loss records, and ``scrub`` chooses the right version of each
differing record. ``from_copies`` chooses settings and groups, and ``policies`` collects the topics'
policies. ``leftovers`` describes what remains only in a backup, and ``snapshots`` compares the
snapshots of aggregates.
"""
