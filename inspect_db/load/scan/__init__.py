"""Scan segments, in one process or several, and cache the results.

Start with ``segment_loader``, which scans one segment. ``pool`` shares the segments among
processes.
"""
