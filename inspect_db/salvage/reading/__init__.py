"""Locate and read the records of one partition, and find the signs that some are lost.

Start with ``log``. It lets ``frames`` search each segment, and keeps the locations as ``extents``,
which ``blocks`` reads in bulk. ``gaps`` explains the offsets without a record. ``problems`` and
``log_end`` decide whether more may be lost than the gaps show.

The other modules serve a log that gets copies of its lost records. ``journal_segment`` presents the
journal's copies as a segment, ``overtaken`` takes back copies that conflict with newer records, and
``mended_plan`` repeats the startup check with the originals of changed records.
"""
