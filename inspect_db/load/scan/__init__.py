"""Scan segments, in one process or several, and cache the results."""
