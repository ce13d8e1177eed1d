"""``cursus backup --series``: make a backup, check it, name it, and delete older ones.

A *series* is the backups in one folder that are compared with each other and deleted in turn.

Start with ``run``, which has the order of the steps. It gets facts from ``checks``,
``live_losses`` and ``after_repair``, lets the pure functions of ``decisions`` judge them, and
changes the folder through ``folder``. ``advice`` finds the operator's next commands, and ``report``
formats what the command prints. A broker reads only ``status``, for its metrics.
"""
