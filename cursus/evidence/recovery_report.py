"""Find what ``inspect-db recover`` writes next to a recovered directory, and read its JSON report.

``cursus replace`` needs two things from it. The first is a digest of the source directory at the
time of the recovery. It prevents the result of an old trial run from replacing records that the
broker has accepted since. The second is the list of topics that may have lost their access
restrictions, which the damaged directory cannot show if its manifest is lost.

A *risk* names a topic whose recovered settings may permit more access than before. ``evidence``
gives read-only access to the log directory.
"""

import hashlib
import json
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.evidence.fs.files import open_file
from cursus.formats.metadata.access_risks import Risk
from cursus.layout import FileClass
from cursus.replay.interfaces import Evidence

_DATA: Final = frozenset({FileClass.AUTHORITATIVE, FileClass.CLIENT_DATA})
_MAX_REPORT_BYTES: Final = 256 << 20
#: Errors for a missing report, as with a backup, or for a report that lacks a field.
_REPORT_ERRORS: Final = (
    OSError,
    ValueError,
    RecursionError,
    TypeError,
    KeyError,
    msgspec.MsgspecError,
)


def report_path(new_dir: str) -> str:
    """Return the path of the report that belongs to the recovered directory ``new_dir``."""
    return f"{new_dir}-report.json"


def text_report_path(new_dir: str) -> str:
    """Return the path of the same report as text for people."""
    return f"{new_dir}-report.txt"


def salvage_path(new_dir: str) -> str:
    """Return the path of the salvage, which has the records that ``new_dir`` lacks."""
    return f"{new_dir}-salvage"


def staging_path(new_dir: str) -> str:
    """Return the path at which the inspector works until ``new_dir`` is whole."""
    return f"{new_dir}-unfinished"


def digest_directory_state(evidence: Evidence) -> str:
    """Return a digest of the names, sizes and times of the files that a broker cannot rebuild."""
    files = (entry for entry in evidence.entries if entry.type == "file" and entry.size)
    data = [
        (entry.path, entry.size, entry.mtime_ns)
        for entry in files
        if layout.file_class(entry.kind) in _DATA
    ]
    return hashlib.sha256(ascii(data).encode()).hexdigest()


def is_outdated(new_dir: str, evidence: Evidence) -> bool:
    """Was ``new_dir`` recovered from an earlier state of this log directory?

    The path of ``evidence`` must be resolved.
    """
    with suppress(*_REPORT_ERRORS):
        path, state = _read_report(new_dir)["source_state"]
        return bool(path == evidence.log_dir and state != digest_directory_state(evidence))
    return False


def keeps_offsets(new_dir: str) -> bool:
    """Does the report say that ``new_dir`` was rebuilt with its offsets?"""
    with suppress(*_REPORT_ERRORS):
        return _read_report(new_dir)["keeps_offsets"] is True
    return False


def is_current(new_dir: str, evidence: Evidence) -> bool:
    """Was ``new_dir`` recovered from this log directory as it is now?"""
    return read_source(new_dir) == evidence.log_dir and not is_outdated(new_dir, evidence)


def read_source(new_dir: str) -> str | None:
    """Return the resolved path of the directory from which ``new_dir`` was recovered."""
    with suppress(*_REPORT_ERRORS):
        path, _ = _read_report(new_dir)["source_state"]
        return str(path)
    return None


def read_access_risks(new_dir: str) -> tuple[tuple[Risk, ...], tuple[str, ...]] | None:
    """Return the fields ``access`` and ``borrowed`` of the report, or ``None`` without a report.

    ``access`` lists the risks. ``borrowed`` has warnings about topic settings that were taken from
    a backup.
    """
    with suppress(*_REPORT_ERRORS):
        report = _read_report(new_dir)
        risks = report["access"] if "access" in report else _derive_risks(report)
        fields = risks, report["borrowed"]
        return msgspec.convert(fields, tuple[tuple[Risk, ...], tuple[str, ...]])
    return None


def lists_all_access_risks(new_dir: str) -> bool:
    """Does the report list all access risks?

    Reports without the field ``access`` omit the risks of settings that came from ``--expect``.
    """
    with suppress(*_REPORT_ERRORS):
        return "access" in _read_report(new_dir) and read_access_risks(new_dir) is not None
    return False


def _derive_risks(report: dict[str, Any]) -> list[dict[str, object]]:
    """Build the field ``access`` for a report that lacks it.

    Such a report lists only the topics whose settings the recovery had to guess.
    """
    open_topics = list(report.get("open_topics", ()))
    without_settings = (
        item["details"] for item in report.get("missing", ()) if item["kind"] == "settings"
    )
    names = dict.fromkeys(chain(open_topics, *without_settings))
    return [
        {"topic": name, "kind": "unknown_settings", "open": name in open_topics} for name in names
    ]


def _read_report(new_dir: str) -> dict[str, Any]:
    with open_file(report_path(new_dir)) as file:
        return {**json.loads(file.pread(min(file.size, _MAX_REPORT_BYTES), 0))}
