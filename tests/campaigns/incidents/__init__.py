"""Inject seeded faults into log directories, and check the inspector's salvage and advice.

An *accident* is one injected fault, such as a lost file or zeroed sectors. The *ledger* is the
test's own record of what the engine acknowledged. The modules with ``invariants`` in their names
hold the invariants.

For the salvage, ``history`` runs a real engine and keeps a ledger, ``accidents`` damages its
directory, and ``invariants`` compares the salvage with the ledger, the files and a broker::

    cd tests && python -m campaigns.incidents.campaign --first 0 --count 2000

For the verdict's advice, ``days`` runs the ``application``, ``scenarios`` damages its directory,
and ``traces`` tells whether the files show it. ``recovery`` runs the printed commands with a real
broker (``service``), and the modules ``*_invariants`` compare the result with the ledger.
The operator adds ``--accept-loss`` only when ``cursus repair`` asks for it. ``witnesses`` has the
incidents beside two backups, and ``retention`` those after purges and changed limits. ``pairs``
adds further accidents, and compares only the verdicts::

    cd tests && python -m campaigns.incidents.advice --first 0 --count 500
    cd tests && python -m campaigns.incidents.advice --first 1000000 --count 500
    cd tests && python -m campaigns.incidents.pairs --first 0 --count 300

``restarts`` lets the broker and the application run on the damage before the verdict::

    cd tests && python -m campaigns.incidents.advice --first 500000 --count 300

The package ``bank`` follows the advice in the same way, and checks transactions and aggregates.

``seeds`` is the command line of all four campaigns, and ``exemptions`` lists what they do not
check. If a seed violates an invariant, first show which bytes distinguish it from a harmless
history. If some do, fix the product. If none do, add an exemption.
"""
