"""Encode the arguments of an unfinished ``cursus replace``, so that it can be finished later.

While it works, the command keeps this record in a *guard*: a marker directory that stops a broker
from starting. The startup check reads the record, and its report has the command to rerun.

The record is one JSON object in ASCII, with the fields of :class:`ReplaceRecord`. Bytes of a path
that are not UTF-8 are stored as lone surrogates. Whoever can write the directory can write the
record, so it is only printed and compared. No path in it is ever opened.
"""

import json
import os
from dataclasses import asdict, dataclass
from typing import Final, Literal

from cursus.console.shell import quote

MAX_BYTES: Final = 1 << 17
#: The kind of directory that contains the guard. ``copy`` is an archive of which every file is
#: still in the log directory too.
Role = Literal["log_dir", "archive", "copy"]
#: The mode of the directories of a finished archive.
SEALED_FOLDER_MODE: Final = 0o500


@dataclass(frozen=True, slots=True)
class ReplaceRecord:
    """The arguments of a replacement, which moves the content of ``log_dir`` to ``archive``.

    ``source`` is the directory whose content takes its place, or ``None`` if the log directory is
    left empty. All paths are absolute.

    ``is_repair`` means that ``cursus repair`` has built the source, which is deleted once it is
    installed. Source and archive then lie in one subdirectory of that command's own archive.
    """

    role: Role
    log_dir: str
    archive: str
    source: str | None = None
    is_repair: bool = False

    def format_command(self, log_dir: str, config: str | None = None) -> str:
        """Format the command that finishes the replacement.

        ``log_dir`` is the current path of the directory, which can differ from the recorded one.

        The record does not store ``config``, the path of the broker's configuration file.
        """
        if self.is_repair:
            name, source, archive = "repair", "", os.path.dirname(os.path.dirname(self.archive))
        else:
            name, archive = "replace", self.archive
            source = f" --with {quote(self.source)}" if self.source else ""
        paths = f"--log-dir {quote(log_dir)}{source} --archive {quote(archive)}"
        options = f" --config {quote(config)}" if config else ""
        return f"cursus {name} {paths}{options} --execute"


def encode(record: ReplaceRecord) -> bytes:
    """Return the content of the file."""
    fields = asdict(record)
    if not record.is_repair:  # earlier releases take an unknown field for damage
        del fields["is_repair"]
    return json.dumps(fields).encode() + b"\n"


def decode(data: bytes) -> ReplaceRecord | None:
    """Return the record, or ``None`` if it is damaged."""
    try:
        record = ReplaceRecord(**json.loads(data))
        paths = [record.log_dir, record.archive]
        if record.source is not None:
            paths.append(record.source)
        paths_are_valid = all(isinstance(path, str) and _is_absolute_path(path) for path in paths)
    except ValueError, TypeError, RecursionError:
        return None
    return record if paths_are_valid and record.role in ("log_dir", "archive", "copy") else None


def _is_absolute_path(text: str) -> bool:
    return text.startswith("/") and b"\0" not in os.fsencode(text)
