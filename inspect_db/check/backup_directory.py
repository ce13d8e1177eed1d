"""Tell a backup, which no step may change, from the log directory of a broker.

``settings`` are from the broker's configuration file. Only they tell a backup from a plain copy of
it on which no broker has started yet.
"""

import os
import stat
from collections.abc import Mapping
from typing import Any

from cursus import layout
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.live_copy import find_side
from cursus.evidence.recovery_report import report_path
from cursus.formats.recovery.replace_record import SEALED_FOLDER_MODE
from cursus.formats.recovery.series_names import parse_name


def is_backup(path: str, settings: Mapping[str, Any]) -> bool:
    """Is this a backup, a live copy or an archive of ``cursus replace``?"""
    real_path = os.path.realpath(path)
    if find_side(real_path) is not None:
        return True
    if is_configured(path, settings):
        return False
    if is_unused_backup(path):
        return not os.path.lexists(report_path(path))  # a recovered directory has a list too
    # The damage of a nightly backup can be the loss of its checksum list.
    has_run = os.path.lexists(os.path.join(path, layout.LOG_DIR_LOCK))
    return _is_sealed(path) if has_run else parse_name(os.path.basename(real_path)) is not None


def is_configured(path: str, settings: Mapping[str, Any]) -> bool:
    """Do the settings name this path as the broker's log directory?"""
    log_dir = settings.get("log_dir")
    try:  # a second mount gives a directory another name
        return log_dir is not None and os.path.samefile(log_dir, path)
    except OSError:
        return os.path.realpath(str(log_dir)) == os.path.realpath(path)


def _is_sealed(path: str) -> bool:
    """Has the directory the mode that ``cursus replace`` gives to its archive?"""
    return stat.S_IMODE(os.stat(path).st_mode) == SEALED_FOLDER_MODE
