"""Write the files of a salvage durably. ``directory`` and ``partition`` call this.

A file gets its final name only when it is complete and on disk. So a file from an interrupted run
cannot be mistaken for a complete one. The directory has a marker file until its report is written,
because a run can also stop between two files.
"""

import hashlib
import os
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Final

from cursus import layout
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery import salvage_report
from cursus.host.private_files import PRIVATE_DIRECTORY, create_private, open_private
from cursus.host.system import sync_to_disk
from cursus.host.user_files import sync_folder
from inspect_db.failure import Failure

_LONGEST_NAME: Final = 200
_UNFINISHED: Final = ".unfinished"
_MARKER_FILE: Final = f"salvage{_UNFINISHED}"


def create_directory(output: str, log_dir: str) -> Path:
    """Create the output directory. It must be empty and outside the log directory."""
    target = Path(output).resolve()
    if is_inside(target, log_dir):
        raise Failure(f"{output} is inside the log directory, and nothing may be written there")
    try:
        created = [path for path in (target, *target.parents) if not path.exists()]
        target.mkdir(PRIVATE_DIRECTORY, parents=True, exist_ok=True)
        if (target / _MARKER_FILE).exists():
            raise Failure(f"{output} holds an unfinished salvage; if it has stopped, remove it")
        if any(target.iterdir()):
            raise Failure(f"{output} is not empty")
        create_private(target / _MARKER_FILE)
        sync_folder(target)
        for path in created:
            sync_folder(path.parent)
    except OSError as error:
        raise Failure(f"{output}: {error.strerror}") from error
    return target


def finish(target: Path, report: bytes) -> None:
    """Write the report, and remove the marker file."""
    write(target, salvage_report.FILE_NAME, [("", report)])
    (target / _MARKER_FILE).unlink()
    sync_folder(target)


def abandon(target: Path) -> None:
    """Remove the marker file if nothing else was written, so the directory can be reused."""
    with suppress(OSError):
        if os.listdir(target) == [_MARKER_FILE]:
            (target / _MARKER_FILE).unlink()


def is_unfinished(output: str) -> bool:
    """Has a salvage begun in this directory, and not ended?"""
    return os.path.exists(os.path.join(output, _MARKER_FILE))


def file_name(topic: str, partition: int) -> str:
    """The name of a partition's file.

    A digest replaces a topic name that is invalid or too long for a file name. This also applies to
    a name that begins with a dot, because ``*.jsonl`` does not match hidden files.
    """
    if len(topic) > _LONGEST_NAME or topic.startswith(".") or not layout.is_topic_name(topic):
        topic = f"topic-{hashlib.sha256(os.fsencode(topic)).hexdigest()[:32]}"
    return f"{topic}-{partition}.jsonl"


def write(
    target: Path, name: str, lines: Iterable[tuple[str, bytes]]
) -> tuple[Counter[str], dict[str, str]]:
    """Write ``(subdirectory, lines)`` pairs to the files called ``name`` below ``target``.

    Returns the number of lines and the SHA-256 digest of each file, by directory.
    """
    counts: Counter[str] = Counter()
    digests = defaultdict[str, "hashlib._Hash"](hashlib.sha256)
    files: dict[str, IO[bytes]] = {}
    with ExitStack() as stack:
        for folder, line in lines:
            if folder not in files:
                files[folder] = stack.enter_context(_create_file(target / folder, name))
            files[folder].write(line)
            digests[folder].update(line)
            counts[folder] += line.count(b"\n")
        for file in files.values():
            file.flush()
            sync_to_disk(file.fileno())
    for folder in files:
        os.rename(target / folder / (name + _UNFINISHED), target / folder / name)
        sync_folder(target / folder)
    return counts, {folder: digest.hexdigest() for folder, digest in digests.items()}


def _create_file(folder: Path, name: str) -> IO[bytes]:
    folder.mkdir(PRIVATE_DIRECTORY, exist_ok=True)
    if (folder / name).exists():
        # The names of two topics can differ only in case. The rename would replace the first file.
        raise Failure(f"{folder / name} exists; save to a file system that distinguishes case")
    return open_private(folder / (name + _UNFINISHED), buffering=1 << 20)
