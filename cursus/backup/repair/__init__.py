"""Repair a log directory and keep its offsets, for ``cursus repair``.

Start with ``run``. It takes the lock, and asks the ``inspector``, a child process, for the remedy.
Either ``in_place`` puts the original records back from copies, with ``install``, or the inspector
builds a new directory, which ``cursus.backup.replace`` installs. ``places`` says where the old
files go, and ``report`` words the result.
"""
