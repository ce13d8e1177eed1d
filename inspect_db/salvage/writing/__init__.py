"""Write the files of a salvage.

Start with ``partition``, which writes the lines of one log. ``output`` makes each file durable,
``times`` finds the append times that a recovery keeps, and ``workers`` uses several cores.
"""
