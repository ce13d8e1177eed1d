"""The files that backups, salvages and recoveries write for each other.

Start with ``salvage_report``, which describes the directory that ``inspect-db salvage`` writes.
"""
