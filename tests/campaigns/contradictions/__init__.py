"""Generate log directories whose files contradict each other, and test startup on them.

The inspector's verdict must predict what the broker does with each directory.

::

    encoding        bytes of every format, written from the specification
    scene           generates a small valid directory from a seed
    mutations       reverts, removes or swaps files, or sets numbers to their limits
    adapter         the adapter to the product: get a verdict, start the engine
    invariants      the invariants between the verdict and the startup
    proofs          losses that a directory proves by itself
    refusals        contradictions on which no broker may start
    changes         the actions of a verdict against the bytes on disk
"""
