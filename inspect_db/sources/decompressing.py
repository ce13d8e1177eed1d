"""The readers of compressed files."""

from cursus.evidence.decompressing import ERRORS, OPENERS

__all__ = ["ERRORS", "OPENERS"]
