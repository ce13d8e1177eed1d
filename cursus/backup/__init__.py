"""Copy a log directory from one point in time, whether a broker runs on it or not.

``sources`` gets a cut (``cursus.storage.disk.cut``), from the broker through ``channel`` or from the
locked directory. ``copying`` copies its files, and ``aside`` gives the finished copy its name.

``replacing`` puts such a copy into service. It keeps the old files with ``archiving``, and keeps
brokers out with ``guarding``. ``moving`` has their file operations, and ``replace_plan`` the text.
"""

from cursus.system import require_unix

require_unix("a backup", ImportError)
