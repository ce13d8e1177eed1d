"""Collect the findings of a segment scan. Beyond a limit for each code, they are only counted.

A *finding* is a reported problem or fact, and its ``effect`` says what a broker does about it at
startup. A *frame* is a length field and its record. ``ref`` describes the segment file. The
*internal* topic is ``__consumer_offsets``.

Source: docs/spec/segments.md, sections 10, 11 and 18.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from cursus.catalogue.findings import Effect, Finding, Lost, Severity, finding
from cursus.evidence.scan.damage_cause import DAMAGE_ADVICE
from cursus.formats.segment.compaction_marker import is_valid_next_offset
from cursus.replay.finding_limits import FindingLimit
from cursus.replay.interfaces import SegmentRef
from cursus.replay.verdicts import startup_step_of_log

#: Stands for the previous offset at the first record of a file.
NO_OFFSET: Final = -1


class ScanFindings:
    """Collects the findings of a file, up to a limit for each code."""

    def __init__(self, ref: SegmentRef) -> None:
        self.ref = ref
        self.items: list[Finding] = []
        self._limit = FindingLimit()
        # For each code, the byte position of the first finding that was only counted.
        self._first_omitted_position: dict[str, int] = {}

    def add(
        self,
        code: str,
        position: int,
        message: str,
        *,
        length: int | None = None,
        lost: Lost | None = None,
        effect: Effect | None = None,
        severity: Severity | None = None,
        detail: Mapping[str, object] | None = None,
        action: str | None = None,
    ) -> None:
        """Add a finding. The limit does not apply, because a scan stops at a damaged frame."""
        ref = self.ref
        step = startup_step_of_log(ref.internal)
        if ref.deleted:
            # The segment is no longer part of the log, so its damage cannot prevent startup.
            effect, severity = "ignores", "info"
            message = f"in a segment that retention removed, {message}"
        item = finding(
            code,
            ref.path,
            position=position,
            length=length,
            message=message,
            effect=effect,
            severity=severity,
            step=step,
            lost=lost,
            topic=ref.topic,
            partition=ref.partition,
            **(detail or {}),
        )
        if code.startswith("torn_") and item.effect == "refuses":
            # The advice in the catalogue applies only to an active log, whose tail the broker
            # truncates.
            action = DAMAGE_ADVICE
        if action is not None:
            item = replace(item, action=action)
        self.items.append(item)

    def _add_limited(
        self, code: str, position: int, length: int, message: str, **detail: object
    ) -> None:
        """Add a finding about a valid frame, or only count it if there are too many."""
        if self._limit.try_add(code):
            self.add(code, position, message, length=length, detail=detail)
        else:
            self._first_omitted_position.setdefault(code, position)

    def report_wrong_partition(
        self, position: int, length: int, topic: bytes, partition: int, offset: int
    ) -> None:
        """Report a record whose topic or partition differs from that of its file."""
        record_topic = topic.decode("utf-8", "surrogateescape")
        self._add_limited(
            "record_identity_mismatch",
            position,
            length,
            f'the record belongs to partition {partition} of topic "{record_topic}"',
            found_topic=record_topic,
            found_partition=partition,
            offset=offset,
        )

    def check_offset(self, position: int, length: int, previous_offset: int, offset: int) -> None:
        """Compare an offset with the previous one, or at the first record with the file name."""
        base, gaps = self.ref.base, self.ref.gaps_allowed
        if previous_offset == NO_OFFSET:
            if not is_valid_next_offset(base - 1, offset, gaps_allowed=gaps):
                self._add_limited(
                    "segment_first_offset_mismatch",
                    position,
                    length,
                    f"the first record has offset {offset}, but the file name says {base}",
                    base=base,
                    found=offset,
                )
        elif not is_valid_next_offset(previous_offset, offset, gaps_allowed=gaps):
            self._add_limited(
                "record_offset_not_contiguous",
                position,
                length,
                f"offset {offset} comes after offset {previous_offset}",
                previous=previous_offset,
                expected=previous_offset + 1,
                found=offset,
            )

    def remaining_capacity(self, code: str) -> int:
        """Return how many more findings of this code can be reported separately."""
        return self._limit.remaining_capacity(code)

    def count_omitted(self, code: str, count: int, position: int) -> None:
        """Count findings that are not reported separately. The first one is at ``position``."""
        if count:
            self._limit.try_add(code, count=count)
            self._first_omitted_position.setdefault(code, position)

    def finish(self) -> tuple[Finding, ...]:
        """Return all findings, with one summary for each code that exceeded its limit."""
        omitted = {code: count for code, _, count in self._limit.list_omitted()}
        for code, position in self._first_omitted_position.items():
            text = f"the file has {omitted[code]:,} more places like this, from byte {position} on"
            self.add(code, position, text, detail={"repeated": omitted[code]})
        return tuple(self.items)
