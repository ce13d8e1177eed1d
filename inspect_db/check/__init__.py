"""Run the startup check of a directory, or read its result from a database.

Start with ``judgement``. ``assessment`` has the types in which :mod:`inspect_db.incident` explains
that result.
"""
