"""Open the directory of a regression case as the log directory that it stores.

The stored files are not enough: ``case.json`` adds what Git cannot store, such as pipes and file
modes. So a case is unpacked like an archive. It also has the time and the settings that its
expected values assume.

``case`` reads ``case.json``, and ``case_schema`` checks its form. ``unpack`` builds the copy, and
``file_list`` verifies it. ``tree`` reads and writes sparse files. ``inspect_db.fixtures`` creates
and runs cases.
"""

import os
import time
from contextlib import ExitStack
from typing import Final
lazy import logging
lazy import tempfile
lazy from pathlib import Path

from cursus import layout
from cursus.evidence.fs.location import Location
from cursus.formats import timestamps
from cursus.replay.startup_config import StartupConfig
from inspect_db.failure import MachineFailure
from inspect_db.sources.source import Source
lazy from inspect_db.sources.cases.case import ARCHIVE, FOLDER, Fixture, load
lazy from inspect_db.sources.cases.tree import enforce_file_modes
lazy from inspect_db.sources.cases.unpack import materialise
lazy from inspect_db.sources.extract import private_folder

NOT_THE_ORIGINAL: Final = (
    "The source is a regression case, whose records may have been removed or redacted."
)


def find_case(path: str) -> Fixture | None:
    """Load the case in the directory ``path``, or return ``None``. Raises :class:`Failure`."""
    # This test comes first, because every command calls it, and the lazy imports are slow.
    if not os.path.isfile(os.path.join(path, "case.json")):
        return None
    folder = Path(path)
    has_data = any(os.path.exists(folder / name) for name in (FOLDER, ARCHIVE))
    # A log directory can have a stray case.json, and a topic can have any name.
    return load(folder) if has_data and not os.path.lexists(folder / layout.MANIFEST) else None


def choose_time_and_config(path: str | None) -> tuple[int, StartupConfig]:
    """Return the time and settings of the case at ``path``, or else now and the defaults."""
    if path and (case := find_case(path)):
        return case.as_of, case.config
    return timestamps.from_unix_ns(time.time_ns()), StartupConfig()


def unpack_case(case: Fixture, name: str, stack: ExitStack) -> Source:
    """Build the log directory of a case in a private directory, which ``stack`` removes."""
    logger = logging.getLogger(__name__)
    try:
        # Unlike ``private_folder``, this also removes a directory without permissions.
        scratch = tempfile.TemporaryDirectory(dir=stack.enter_context(private_folder()))
        target = Path(stack.enter_context(scratch))
        log_dir = materialise(case, target, lambda text: logger.warning("warning: %s", text))
    except OSError as error:
        raise MachineFailure(f"{name} cannot be unpacked: {error}") from None
    # Root must not read what the case makes unreadable. Other cases leave root its rights, which
    # the command may need for its output.
    if any(step["op"] == "chmod" for step in case.case.get("material", {}).get("prepare", ())):
        stack.enter_context(enforce_file_modes())
    return Source("directory", Location(str(log_dir), name), archive=name)
