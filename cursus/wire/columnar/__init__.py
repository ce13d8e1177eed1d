"""Fast paths that convert whole batches between the wire format and the stored format.

Start with ``stored_frames``. :mod:`cursus.wire.record` defines the correct result.
"""
