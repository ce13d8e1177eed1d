"""Generate whole programs that use the client, and run them as processes against a real broker.

``shapes`` draws a program from a seed, ``source`` writes it, ``launcher`` runs it, and ``ledger``
judges it. ``campaign`` is the command. The programs use only the public API, so ``--python`` can
run them with another release.
"""
