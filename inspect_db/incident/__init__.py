"""Explain the findings of a log directory: what happened, what is lost, and how to recover.

This package only reads the result of the startup check, and changes nothing in it. It reads files
again only if records may be lost.

Start with ``assess``. ``causes`` words the incidents, ``damage`` and ``group_offsets`` find
what it has done to logs and groups, and ``planner`` chooses the remedy and the recovery steps.
``way_out`` and ``file_steps`` write them, ``step_order`` arranges them, and ``forecast`` computes
their impact. ``repair`` explains the short way that backups can allow.
``offers`` adds optional steps, which a person must decide on, and ``restoring`` those for a backup
or an empty directory. ``verdict`` prints all of them, after ``brief`` has chosen the figures and
findings that apply.
"""
