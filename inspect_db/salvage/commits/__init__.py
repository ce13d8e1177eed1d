"""Keep committed transactions whole after a log has lost offsets, or name those that are not.

A commit writes its records, with the sequences 1 to n, and then a marker into each of its
partitions. An abort writes nothing. So what one partition has lost often shows in the others, and
the journal keeps copies of the latest commits. This holds only for the formats of this release.

Start with ``history``. Its ``survey`` reads the ``runs`` of all partitions, but only if a log with
transactions is damaged. For such a log, ``lost_ranges`` says where records are gone,
``journal_copies`` puts the journal's copies back, and ``incomplete`` names the transactions that
still lack records. ``commit_order`` finds those that may have been wholly inside a lost range.

Source: docs/spec/journal.md, section 3.1.
"""
