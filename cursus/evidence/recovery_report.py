"""What ``cursus replace`` takes from the report beside a recovery.

The report has the state of its source. So a rehearsal cannot later take the place of records that a
broker has accepted since. It also has warnings about access, which a lost manifest cannot give.
"""

from __future__ import annotations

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
_REPORT_BYTES: Final = 256 << 20
#: A backup has no report, and those of earlier releases lack members.
_UNUSABLE: Final = (OSError, ValueError, RecursionError, TypeError, KeyError, msgspec.MsgspecError)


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
    with suppress(*_UNUSABLE):
        path, state = _report(new_dir)["source_state"]
        return bool(path == evidence.log_dir and state != state_of(evidence))
    return False


def about_access(new_dir: str) -> tuple[tuple[Risk, ...], tuple[str, ...]] | None:
    """The members ``access`` and ``borrowed`` of the report about ``new_dir``, if it has one."""
    with suppress(*_UNUSABLE):
        report = _report(new_dir)
        risks = report["access"] if "access" in report else _derive_risks(report)
        members = risks, report["borrowed"]
        return msgspec.convert(members, tuple[tuple[Risk, ...], tuple[str, ...]])
    return None


def names_every_risk(new_dir: str) -> bool:
    """Has ``new_dir`` a report with ``access``? Earlier ones are silent after ``--expect``."""
    with suppress(*_UNUSABLE):
        return "access" in _report(new_dir) and about_access(new_dir) is not None
    return False


def _derive_risks(report: dict[str, Any]) -> list[dict[str, object]]:
    """Before 0.5.0, a report named only the topics whose settings the recovery had guessed."""
    opened = list(report.get("open_topics", ()))
    lacks = (item["details"] for item in report.get("missing", ()) if item["kind"] == "settings")
    names = dict.fromkeys(chain(opened, *lacks))
    return [{"topic": name, "kind": "unknown_settings", "open": name in opened} for name in names]


def _report(new_dir: str) -> dict[str, Any]:
    with open_file(report_path(new_dir)) as file:
        return {**json.loads(file.pread(min(file.size, _REPORT_BYTES), 0))}
