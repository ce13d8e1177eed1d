"""Compact forms in which the startup check keeps what it has scanned.

Start with ``records``. ``snapshot_runs`` and ``completed_transactions`` keep the memory small when
a store has millions of commits or transactions.
"""
