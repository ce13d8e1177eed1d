"""Find the copies that a path stands for: a backup, a live copy, or a series with its live copy."""

import os
from collections.abc import Iterator
from pathlib import Path

from cursus.backup.editing import EditError
from cursus.backup.series.names import list_members
from cursus.backup.series.status import RECORD_NAME
from cursus.evidence.detect import recognise
from cursus.evidence.live_copy import find_copy_in_series, name_current_backup
from cursus.formats.recovery.series_names import parse_old_series_name


def list_copies(source: str) -> list[str]:
    """Return the copies' real paths, from the newest. Raises ``EditError`` and ``OSError``."""
    path = os.path.realpath(source)
    if os.path.isfile(path):
        raise EditError(f"{source} is a file. Unpack an archive first, and pass its directory")
    if not source.strip() or not os.path.isdir(path):
        raise EditError(f'"{source}" is not a directory. If it is on another disk, mount that')
    if (backup := name_current_backup(path)) != path:
        return [backup]
    folder = recognise(path)
    if folder.kind in {"log_directory", "unreadable"}:
        return [path]
    if (copies := list(_list_series(Path(path)))) or os.path.lexists(Path(path, RECORD_NAME)):
        return copies
    raise EditError(folder.wrong_path_message or f"{source} is empty. Is its volume mounted?")


def _list_series(folder: Path) -> Iterator[str]:
    """A backup of any grade can have a record, because only the checksums decide."""
    if live_copy := find_copy_in_series(folder):
        yield name_current_backup(os.path.realpath(live_copy))
    earlier_series = sorted(filter(parse_old_series_name, os.listdir(folder)), reverse=True)
    for series in (folder, *(folder / name for name in earlier_series)):
        members = reversed(list_members(series))
        yield from (os.path.realpath(series / item.name) for item in members)
