"""The formats of a segment and its offset index, including those of other upstream versions.

Start with :mod:`cursus.formats.record` and ``frames``. ``columns`` decodes many records at once.
"""
