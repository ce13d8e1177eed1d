"""Explain the findings of a directory: what happened, what is lost, and how to recover.

This package only reads the result of the startup check, and changes nothing in it. It reads files
again only if records may be lost. docs/recovery-contract.md has the rules.

Start with ``assess``, which joins three results: ``causes`` names the incident, ``impact`` counts
the losses, and ``way_out`` writes the commands. ``verdict`` prints them.
"""
