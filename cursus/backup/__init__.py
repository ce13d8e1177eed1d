"""Back up a log directory at one point in time, and replace a log directory with a backup.

Start with ``staging`` for ``cursus backup``. It gets a consistent cut from ``sources`` (through
``channel`` if a broker is running), copies the files with ``copy_files``, and renames the result.

Start with ``replace`` for ``cursus replace``. It keeps the old files with ``archive``, and keeps
brokers out with ``guard``. ``replace_plan`` prints what it is going to do.
"""

from cursus.system import require_unix

require_unix("a backup", ImportError)
