"""List the files that the test's own process holds open."""

import os
from pathlib import Path


def list_open_files(folder: Path) -> list[str]:
    """Return the open paths below ``folder``, or nothing on a system that does not show them."""
    table = Path("/proc/self/fd")
    found: list[str] = []
    for name in os.listdir(table) if table.is_dir() else ():
        try:
            target = os.readlink(table / name)
        except FileNotFoundError:
            continue  # the listing itself
        if target.startswith(f"{folder}/"):
            found.append(target)
    return sorted(found)
