"""The record of a series' last run, from which a broker exports its metrics about backups.

A run locks the folder, and writes the record when it begins and when it ends. So a record that says
``running`` in an unlocked folder is that of a killed run.
"""

from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from cursus.evidence.copies import RECORD_NAME, list_members
from cursus.evidence.fs.directory_lock import lock_folder as lock_folder
from cursus.formats.recovery.series_names import Grade
from cursus.storage.disk.durable import Durable

_MAX_RECORD_BYTES: Final = 1 << 16
#: A backup with a later date was named by a wrong clock, and would hide the age of the others.
_CLOCK_SKEW_SECONDS: Final = 3600


class RunResult(StrEnum):
    """How a run has ended: with the grade of its backup, by an error, or by a kill.

    A good backup that follows a damaged one counts as ``FAILED``, so that somebody is alerted.
    """

    GOOD = "good"
    SUSPECT = "suspect"
    UNCHECKED = "unchecked"
    FAILED = "failed"
    KILLED = "killed"


class RunRecord(msgspec.Struct, frozen=True):
    """The content of the record. While a run is ``running``, ``result`` is that of the one before.

    ``started`` is in Unix seconds. ``removed_topics`` counts the topics that were deleted or
    truncated between the last good backup and the one before it.
    """

    version: int = 1
    started: int = 0
    running: bool = False
    result: RunResult | None = None
    removed_topics: int = 0


class SeriesStatus(NamedTuple):
    """The result of the last run that has ended, and the Unix time of the last good backup."""

    result: RunResult | None
    last_good_time: int | None
    removed_topics: int = 0


def read_status(folder: Path, now: float) -> SeriesStatus:
    """Read the status of a series. This blocks as long as the folder does. Raises ``OSError``."""
    record = read_record(folder)
    # The run may end between the first two steps, so the record is read again.
    was_killed = record.running and not _is_locked(folder) and read_record(folder) == record
    good_times = [
        item.time
        for item in list_members(folder)
        if item.grade is Grade.GOOD
        and not item.is_foreign
        and item.time <= now + _CLOCK_SKEW_SECONDS
    ]
    return SeriesStatus(
        RunResult.KILLED if was_killed else record.result,
        max(good_times, default=None),
        record.removed_topics,
    )


def read_record(folder: Path) -> RunRecord:
    """Read the record. An empty one is how a run on a full disk says that it has failed."""
    try:
        with Durable().open_read(str(folder / RECORD_NAME)) as file:
            return msgspec.json.decode(file.pread(_MAX_RECORD_BYTES, 0), type=RunRecord)
    except FileNotFoundError:
        return RunRecord()
    except msgspec.DecodeError, ValueError, RecursionError:
        return RunRecord(result=RunResult.FAILED)


def _is_locked(folder: Path) -> bool:
    try:
        with lock_folder(folder, shared=True):
            return False
    except BlockingIOError:
        return True
