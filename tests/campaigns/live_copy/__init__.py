"""Update a live copy between ordinary work, accidents and repairs, and judge it by a ledger.

``campaign`` has the course of a seed and the invariants. ``broker`` runs the engine, ``work`` is
the ordinary work, and ``ledger`` knows what was acknowledged and what was deleted on purpose.
``accidents`` damages the log directory, and ``limits`` lists the only exceptions.
"""
