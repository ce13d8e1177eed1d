"""Read what a log directory stores besides its records, even if it is damaged.

Start with ``definitions``, which reads the topics and groups. ``transactions`` reads the journal,
and ``commit_counts`` counts the records of its commits. ``snapshots`` finds the stale snapshots of
aggregates, and ``later_release`` decides whether the formats of a later release are readable.
"""
