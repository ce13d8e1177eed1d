"""Has a log directory changed since ``inspect-db recover`` read it?

The report beside a recovery has the state of its source, and ``cursus replace`` compares it. So a
rehearsal cannot later take the place of records that a broker has accepted since.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from typing import Final

from cursus import layout
from cursus.evidence.files import open_file
from cursus.layout import FileClass
from cursus.replay.interfaces import Evidence

_DATA: Final = frozenset({FileClass.AUTHORITATIVE, FileClass.CLIENT_DATA})
_REPORT_BYTES: Final = 256 << 20


def report_path(new_dir: str) -> str:
    """The JSON report of the recovery that has made ``new_dir``."""
    return f"{new_dir}-report.json"


def state_of(evidence: Evidence) -> str:
    """A digest of the names, sizes and times of the files that a broker cannot rebuild."""
    files = (it for it in evidence.entries if it.type == "file" and it.size)
    data = [(it.path, it.size, it.mtime_ns) for it in files if layout.file_class(it.kind) in _DATA]
    return hashlib.sha256(ascii(data).encode()).hexdigest()


def is_outdated(new_dir: str, evidence: Evidence) -> bool:
    """Is ``new_dir`` a recovery of an earlier state of this directory, whose path is resolved?"""
    errors = (OSError, ValueError, RecursionError, TypeError, KeyError)
    with suppress(*errors), open_file(report_path(new_dir)) as file:
        report = json.loads(file.pread(min(file.size, _REPORT_BYTES), 0))
        path, state = report["source_state"]
        return bool(path == evidence.log_dir and state != state_of(evidence))
    return False
