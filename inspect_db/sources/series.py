"""List the backups in the directory of a nightly series, by their names alone."""

import os
from collections.abc import Iterator
from contextlib import suppress

from cursus.evidence.fs.files import names_in
from cursus.formats.recovery.series_names import Member, parse_name, parse_old_series_name


def list_series(folder: str) -> Iterator[tuple[str, Member]]:
    """Yield each backup with its path, also those of the earlier series. Raises ``OSError``."""
    for name in sorted(names_in(folder)):
        path = os.path.join(folder, name)
        if member := parse_name(name):
            yield path, member
        elif parse_old_series_name(name) and os.path.isdir(path) and not os.path.islink(path):
            with suppress(FileNotFoundError):
                yield from list_series(path)
