"""One open partition: its appends, producers, transactions and event streams.

Start with ``partition`` for the write path, and with ``fetch`` for the read path.
"""
