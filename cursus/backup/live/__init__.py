"""Keep a *live copy*: a backup that follows a running broker. For ``cursus backup --update``.

Start with ``update``, which has the order of the steps. It gets a cut from ``source``, asks
``rules`` whether the copy would lose anything, writes through ``spare``, and asks ``startup_check``
whether the result can be restored. ``removals`` and ``rewrites`` tell the rules what a broker can
have done. ``directory`` checks and locks the copy's directory, and ``state`` says what the copy
remembers. ``preload`` imports in advance what an update may need.
``cursus.evidence.live_copy`` has the names of the files, and the lock of the readers.
"""
