"""Follow the verdict's advice twice on one store, and check what a bank's application sees.

``application`` runs the bank and keeps its ledger. ``damage`` injects the faults, and tells which
frames they have left intact. ``invariants`` compares the results with both, and ``campaign`` runs
the seeds::

    cd tests && python -m campaigns.incidents.bank.campaign --first 0 --count 300
"""
