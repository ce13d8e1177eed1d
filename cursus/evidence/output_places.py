"""Judge a directory as the place for an archive, or for other files made from a log directory."""

from collections.abc import Sequence

from cursus.evidence.copies import list_copies
from cursus.evidence.fs.identity import is_inside
from cursus.host import access, mounts
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence


def sum_file_sizes(evidence: Evidence, topic: str | None = None) -> int:
    """Return the size of a directory or of one topic, without the sparse offset indexes."""
    files = (it for it in evidence.entries if it.type == "file" and topic in {None, it.topic})
    return sum(it.size for it in files if it.kind is not FileKind.SEGMENT_INDEX)


def why_unsuitable(folder: str, log_dir: str, backups: Sequence[str] = ()) -> str | None:
    """Say why ``folder`` cannot take files, whatever their size. The text follows its name."""
    if is_inside(folder, log_dir):
        return "is in the log directory"
    if any(is_inside(folder, it.path) for path in backups for it in list_copies(path)):
        return "is in a backup"
    if not access.can_write_in(folder):
        return "is not writable"
    # Storage that vanishes sooner than the log directory, such as a tmpfs, is unsuitable.
    where = mounts.find_shorter_lived_storage(folder, log_dir)
    return where and f"is {where}"
