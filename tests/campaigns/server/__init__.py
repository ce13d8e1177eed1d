"""``make test-server``: the shipped files under real systemd, and real power cuts and failed syncs.

``image`` builds a Debian system, and ``guest`` boots it in qemu. There, ``load`` writes to a broker
and prints a ``ledger`` of what was acknowledged. ``operation`` follows the ``guide`` from the
installation to a repair. ``sampling`` copies the disk of the busy guest, and ``states`` starts a
broker on each copy, with its unwritten ``extents``. ``failed_fsync`` needs no guest: it takes its
states from a failing disk that it ``mounts`` on the host. ``live_copy`` cuts the power during the
updates of a live copy, and restores it. Start reading in ``__main__``.
"""
