"""One loader for each group of tables.

:mod:`inspect_db.load.pipeline` calls them in order. ``files`` is a short example.
"""
