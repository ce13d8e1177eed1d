"""List the backups of a series by their names. See :mod:`cursus.formats.recovery.series_names`."""

import os
from collections.abc import Collection
from pathlib import Path

from cursus import layout
from cursus.formats.recovery.series_names import Grade, Member, parse_name


def list_members(folder: Path, own_names: Collection[str] = ()) -> list[Member]:
    """List the backups in a folder, from the oldest. Raises ``OSError``.

    A run is known to have made ``own_names``, so they are backups even if they have lost all files.
    """
    members = []
    with os.scandir(folder) as entries:
        for entry in entries:
            if member := parse_name(entry.name):
                is_own = entry.name in own_names or member.grade is Grade.DAMAGED
                members.append(member._replace(is_foreign=_is_foreign(entry, is_own=is_own)))
    return sorted(members)


def _is_foreign(entry: os.DirEntry[str], *, is_own: bool) -> bool:
    if not entry.is_dir(follow_symlinks=False):
        return True
    try:
        names = set(os.listdir(entry))
    except OSError:
        return False  # so a comparison with it fails, and is not skipped
    # Any directory would pass a comparison with an empty one.
    is_empty = names.isdisjoint({layout.MANIFEST, layout.CHECKSUM_LIST})
    return layout.LOG_DIR_LOCK in names or (is_empty and not is_own)
