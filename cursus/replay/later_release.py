"""Shorthands for :mod:`cursus.replay.release`."""

from __future__ import annotations

from collections.abc import Iterable

from cursus.findings import Finding
from cursus.replay import release

sign = release.later_format
is_unknown_record = release.is_unknown_record


def signs(findings: Iterable[Finding]) -> tuple[str, ...]:
    """Name all later formats in a directory. The result is empty if there are none."""
    return tuple(dict.fromkeys(filter(None, map(sign, findings))))
