"""Explain the findings of a log directory: what happened, what is lost, and how to recover.

This package only reads the result of the startup check, and changes nothing in it. It reads files
again only if records may be lost.

Start with ``assess``, which joins three results: ``causes`` classifies the incident, ``impact``
counts the losses, and ``way_out`` writes the recovery steps. ``offers`` adds optional steps, which
a person must decide on. ``verdict`` prints all of them.
"""
