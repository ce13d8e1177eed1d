"""Plan the *repair* of damaged logs, for ``cursus repair``, the verdict and a series of backups.

A segment's checksum file lists the records that the broker has written to its log. A record that
the log no longer has intact is *lost*. It comes back from a *copy* of the directory, but only if it
matches that checksum, and only to its old position::

    checksum file   0 1 2 3 4 5 6 7
    own log         0 1 X . 4 5          a changed record, a zeroed one, and a lost end
    a copy          0 1 2 3 4 5 6 7 8
    result          0 1 2 3 4 5 6 7

So the log gets the very bytes that it had, and nothing needs to be known about a copy: a damaged
one, or one of another history, has no matching record.

Start with ``plan``. It takes the lost records from ``lost_records`` and their ``originals``, and
runs the startup check on the result. ``passed_records`` names the groups that may have missed them.
``lost_markers`` brings back a compaction marker, and ``events`` protects newer events.
Nothing is written here; ``cursus.backup.repair`` does that.

Source: docs/spec/segments.md, section 25.
"""
