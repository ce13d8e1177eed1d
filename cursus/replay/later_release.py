"""Recognise storage that a later release wrote, and withdraw all advice that would change it.

This broker refuses such storage, but it may be healthy. The usual advice for a refusal ends with an
empty directory, and would destroy it.

Source: docs/spec/README.md, decision 91.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from cursus.catalogue import FINDINGS
from cursus.findings import Finding

_KEEP: Final = (
    "Keep the directory as it is, and start the release that wrote it. To move the data to this "
    "release, use `inspect-db salvage`, and `cursus restore` on a broker with another directory. "
    "If no later release ever ran here, a version number is damaged: see the runbook, parts 4 to 6."
)
_UNCERTAIN: Final = (
    "Keep the directory as it is. A later release wrote it, so this may be either damage or a "
    "feature of that release. Check the directory with the tools of that release."
)
#: Findings about the inspection itself. Their advice is right for every release.
_OF_THE_READING: Final = frozenset(
    {"file_changed_while_reading", "storage_in_use", "write_in_progress"}
)
#: A checksum proves that these findings are damage in every release. They have their own advice.
_PROVEN: Final = frozenset(
    {"record_checksum_mismatch", "snapshot_file_damaged", "journal_frame_checksum_mismatch"}
)
_LATER_RECORD: Final = re.compile("CDM[3-9]")


def sign(item: Finding) -> str | None:
    """Name the later format that a finding is about, such as ``CDM5 records``, or ``None``."""
    detail = item.detail
    if item.code == "unsupported_record_format":
        # For a damaged record that only begins like a later one, the reason is an error code.
        reason = str(detail.get("reason"))
        return f"{reason} records" if _LATER_RECORD.fullmatch(reason) else None
    if item.code == "newer_record_version" and "version" in detail:
        return f"consumer metadata version {detail['version']}"
    return str(detail["later_format"]) if "later_format" in detail else None


def is_unknown_record(item: Finding) -> bool:
    """Is the finding about records in a format that is recognised, but cannot be decoded?"""
    return sign(item) is not None and item.detail.get("decoded") is False


def signs(findings: Iterable[Finding]) -> tuple[str, ...]:
    """Name all later formats in a directory. The result is empty if there are none."""
    return tuple(dict.fromkeys(filter(None, map(sign, findings))))


def is_damaged(findings: Iterable[Finding]) -> bool:
    """Is there damage that a later release would also find?"""
    return any(item.code in _PROVEN for item in findings)


def notice(formats: Sequence[str], *, damaged: bool = False) -> str:
    """What a reader must know before the verdict. ``formats`` is the result of :func:`signs`."""
    but = ", but some of its files are also damaged" if damaged else ""
    return (
        f"A later release of Cursus wrote this directory ({', '.join(formats[:5])}). "
        f"This is not damage{but}. The verdict says nothing about the broker of that release."
    )


def advised(item: Finding) -> Finding:
    """Return a finding with the advice for a directory that has :func:`signs`."""
    if item.code in _OF_THE_READING or item.effect == "unknown":
        return item
    action = _KEEP if sign(item) else _UNCERTAIN
    if item.code in _PROVEN:
        action = FINDINGS["record_checksum_mismatch"].action
    return replace(item, action=action, detail={**item.detail, "later_release": True})
