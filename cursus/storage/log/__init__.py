"""The log of one partition: appending, reading, retention, compaction and truncation.

Start with ``partition_log``, which runs on the event loop. ``partition_files`` does its file
operations in a thread.
"""
