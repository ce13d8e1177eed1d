"""Check the content of each kind of file, and recover the state that it holds.

Each module checks one kind of file. Start with ``segments``, ``consumer_offsets`` or
``transactions``.
"""
