"""Follow the verdict's advice twice on one store, and check what a bank's application sees.

Start with ``trial``, which runs one seed. ``campaign`` runs many::

    cd tests && python -m campaigns.incidents.bank.campaign --first 0 --count 300

``application`` runs the bank and keeps its ``ledger``. ``damage`` injects the faults, ``frames``
tells what they have left intact, and ``truth`` concludes what is lost and what the files show of
that. ``invariants`` and ``file_invariants`` compare the results with this truth.

The seeds from 100,000 run ``history_trial`` instead. It adds the new ``lives`` of a topic, and the
faults of ``history_damage``.
"""
