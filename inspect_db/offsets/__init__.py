"""Ranges of offsets, and the gaps between them.

Start with ``offset_runs``. ``partition_offsets`` finds the offsets that have no record.
"""
