"""Seeded incidents: what happens to log directories, and what a salvage must say afterwards.

``history`` runs a real engine and keeps a ledger, ``accidents`` damages its directory, and ``laws``
compares the salvage with the ledger, the files and a broker. ``campaign`` runs many incidents::

    cd tests && python -m incidents.campaign --first 0 --count 2000
"""
