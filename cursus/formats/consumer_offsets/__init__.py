"""The records of the topic ``__consumer_offsets``: registrations, offsets and tombstones.

Start with ``records``, which defines the format. ``fast_decoder`` is its fast path.
"""
