"""Back up a log directory at one point in time, and replace a log directory with a backup.

Start with ``staging`` for ``cursus backup``. It gets a consistent cut (the files as they were at
one instant) from ``sources``, through ``channel`` if a broker is running. It copies the files with
``copy_files``, and renames the result. The package ``series`` adds the checks of nightly backups,
and ``live`` keeps a backup up to date.

Start with ``replace`` for ``cursus replace``. It saves the old files with ``archive``, and stops
brokers from starting meanwhile with ``guard``. ``replace_plan`` formats what the command prints.

The package ``repair`` and ``keep_records`` replace single files instead, with ``editing``.
``separate_links`` replaces the files that have hard links with copies.
"""

from cursus.host.system import require_unix

require_unix("a backup", ImportError)
