"""Ranges of offsets, and the gaps between them."""
