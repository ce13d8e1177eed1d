"""Directories whose parts contradict each other, and the laws that verdict and start keep on them.

::

    encoding        bytes of every format, written from the specification
    scene           a small valid directory, played through from a seed
    bending         makes parts of it older, newer, gone, swapped, or at the edge
    faces           the only contact with the product: judge, start
    laws            what must hold between the two, and afterwards
    proofs          losses that a directory proves by itself
    refusals        contradictions on which no broker may start
    changes         the actions of a verdict against the bytes on disk
"""
