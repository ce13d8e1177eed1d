"""Scan a segment: find its records, and describe any damage between them.

Start with ``reference``, which defines the correct result. ``vectorized`` and ``small_segments``
compute the same result faster, and ``resync`` finds the next record after damage.
"""
