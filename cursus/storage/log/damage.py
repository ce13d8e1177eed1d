"""Name the damaged records that reads find in an open log, and report each of them once.

A *changed* record is well-formed, but does not match its checksum. An *unreadable* record has a
wrong length or offset, cannot be decoded, lies beyond the end of its file, or makes the disk fail.
Its own bytes say nothing, so it is named by the offset that follows the last readable record.

Source: docs/spec/segments.md, sections 11 and 24.
"""

import logging
from collections.abc import Iterable
from typing import Final

from cursus.console.terminal import format_quantity, format_range
from cursus.replay.changed_records import RECORD_CHANGED, describe_changed_record
from cursus.storage.errors import DamagedRecordError, ReadError, make_damage_error

_logger = logging.getLogger(__name__)

ENDS_EARLY: Final = "segment_ends_early"

#: The warning is for changed records too, because a zeroed sector often begins inside a record,
#: and no consumer gets past that one to the unreadable ones.
_ADVICE: Final = (
    "The broker does not serve a damaged record, so consumers fail when they reach it. Do not "
    "restart the broker yet: {risk}. While it runs, run `inspect-db verdict` with --config, and "
    "with --fill-from for each backup, and follow its steps"
)
_REFUSAL: Final = "it may refuse to start, and then serves no topic"
#: A file that was cut between two records, or anywhere in the active segment, can pass the start.
_SHORT_FILE_CODES: Final = frozenset({ENDS_EARLY, "file_changed_while_reading"})
_GAP_OR_REFUSAL: Final = f"consumer groups would skip the lost records, or {_REFUSAL}"


def changed_error(
    topic: str, partition: int, offset: int, path: str, position: int
) -> DamagedRecordError:
    """Create the error for a record that does not match its checksum."""
    text = describe_changed_record(topic, partition, offset)
    place = {"topic": topic, "partition": partition, "offset": offset, "damaged_offset": offset}
    return DamagedRecordError(RECORD_CHANGED, text, path=path, position=position, **place)


def unreadable_error(
    cause: ReadError, topic: str, partition: int, damaged_offset: int, requested: int = 0
) -> DamagedRecordError:
    """Add the place in the log to the error of a read from the offset ``requested``."""
    offset = max(damaged_offset, requested)
    text = f"the record at offset {offset} of topic {topic}, partition {partition}, cannot be read"
    if damaged_offset < offset:
        text += f", because the log is damaged at offset {damaged_offset}"
    place = {"topic": topic, "partition": partition, "offset": offset}
    return make_damage_error(
        cause.code,
        f"{text}: {cause.message}",
        path=cause.path,
        position=cause.position,
        **cause.detail | place | {"damaged_offset": damaged_offset},
    )


def early_end_error(path: str, size: int, first: int, end: int) -> ReadError:
    """Create the error for a closed segment that has lost the offsets from ``first`` to ``end``."""
    text = f"the segment ends at byte {size}, and has lost {format_range('offset', first, end - 1)}"
    return ReadError(ENDS_EARLY, text, path=path, position=size)


class DamagedRecords:
    """The ``offsets`` of one log at which a start, a read or a compaction has found damage."""

    def __init__(self, topic: str, partition: int, offsets: Iterable[int]) -> None:
        self._topic, self._partition = topic, partition
        self.offsets = set(offsets)

    def report(self, error: DamagedRecordError) -> None:
        """Log the error of a read, unless its damage is known."""
        if error.damaged_offset not in self.offsets:
            self.offsets.add(error.damaged_offset)
            risk = _GAP_OR_REFUSAL if error.code in _SHORT_FILE_CODES else _REFUSAL
            # Clients get the message too, so only the log names the file.
            file = f" ({error.path})" if error.path else ""
            _logger.error("%s%s. %s", error.message, file, _ADVICE.format(risk=risk))

    def report_changed(self, offsets: Iterable[int]) -> None:
        """Log one line for those of the changed records that are not known."""
        if new := set(offsets) - self.offsets:
            self.offsets |= new
            _logger.error(
                "%s%s. %s",
                describe_changed_record(self._topic, self._partition, min(new)),
                f", like {format_quantity(len(new) - 1, 'later record')}" if len(new) > 1 else "",
                _ADVICE.format(risk=_REFUSAL),
            )

    def forget_from(self, offset: int) -> None:
        """Forget the damage that a truncation has removed."""
        self.offsets = {it for it in self.offsets if it < offset}
