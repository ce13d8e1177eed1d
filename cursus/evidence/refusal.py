"""Read the losses that have stopped the updates of a live copy.

The copy lists them in ``refusal.json``, by the path of a file, or of a topic such as ``orders/``. A
refusal without a loss, as of a damaged marker or a restored directory, is not listed. The list is
often the only proof: a topic that is created again after its loss looks as if it had been deleted.

The verdict and the nightly run both fail on :func:`find_standing_losses`.
"""

import errno
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from cursus import layout
from cursus.evidence.fs.files import open_file
from cursus.evidence.live_copy import BACKUP, CURRENT
from cursus.evidence.restores import read_restores
from cursus.replay.interfaces import Evidence

REFUSAL: Final = "refusal.json"
_CHUNK_BYTES: Final = 1 << 20


def read_losses(copy: Path) -> dict[str, str]:
    """Return the reason for each lost path. Raises ``OSError``, also if the list is damaged."""
    try:
        # The standard library decodes it, because names need not be UTF-8.
        return msgspec.convert(json.loads((copy / REFUSAL).read_bytes()), dict[str, str])
    except FileNotFoundError:
        return {}
    except (ValueError, RecursionError) as error:
        text = f"damaged ({error}). Check its disk, and begin a new copy in an empty directory"
        raise OSError(errno.EBADMSG, text, str(copy / REFUSAL)) from None


def format_losses(losses: Mapping[str, str]) -> str:
    """Name the first of these losses, and count them."""
    first = min(losses)
    more = f" (one of {len(losses):,} damaged files)" if len(losses) > 1 else ""
    return f"{first} {losses[first]}{more}"


def find_standing_losses(copy: Path, evidence: Evidence) -> dict[str, str]:
    """Return the losses that the log directory has neither undone nor accepted.

    The list itself stays until the next update, which needs a running broker. Raises ``OSError``.
    """
    losses, backup = read_losses(copy), copy / CURRENT / BACKUP
    if not losses or _was_replaced(backup, evidence):
        return {}

    def is_lost(path: str) -> bool:
        if path.endswith("/"):
            logs = filter(layout.is_log_name, (it.name for it in (backup / path).glob("*")))
            return any(is_lost(path + name) for name in logs)
        return not continues_copy(backup, path, evidence)

    return {path: reason for path, reason in losses.items() if is_lost(path)}


def _was_replaced(backup: Path, evidence: Evidence) -> bool:
    """Does the directory list a restore or a recovery that the copy has not seen?"""
    return not read_restores(evidence) <= read_restores(str(backup))


def continues_copy(backup: Path, path: str, evidence: Evidence) -> bool:
    """Does the directory's file begin with all bytes of its copy, as it does after a repair?"""
    if (entry := evidence.get(path)) is None or entry.type != "file":
        return False
    if not (backup / path).exists():
        return True  # it was lost before an update could copy it
    with open_file(str(backup / path)) as copied, evidence.open(path) as present:
        starts = range(0, copied.size, _CHUNK_BYTES)
        chunks = ((min(_CHUNK_BYTES, copied.size - start), start) for start in starts)
        return all(copied.pread(*chunk) == present.pread(*chunk) for chunk in chunks)
