"""Find the payloads that may contain a text, in one part of a file at a time.

The database says where the records are. Their bytes come from the log directory, and only if they
are unchanged (:mod:`inspect_db.db.record_reader`). Where the files cannot be read, the beginnings
of the payloads in the database take their place. So a search with evidence never finds less than
one without.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from cursus.findings import FormatError
from cursus.formats.metadata import journal as journal
from cursus.replay.checks.journal_scan import VERSIONS
from inspect_db.db.record_reader import EvidenceReader, Excerpt, ReadRefused, Rows, read, read_frame
from inspect_db.sql.functions import decoded
from inspect_db.values import from_name

#: A digest covers one block. The last record of a part reaches into the next block, which is then
#: checked twice. So a part has several blocks.
_BLOCK: Final = 1 << 20
_PART: Final = 8 * _BLOCK
#: The pattern for escapes covers only this many characters. The query checks the whole text.
_CHARACTERS: Final = 200
#: The position of a frame, and the number of a record in it.
Address = tuple[int, int]


class Sought:
    """A quick test that accepts every payload which the SQL of a search can accept."""

    def __init__(self, needles: Sequence[bytes], unescaped: str = "") -> None:
        """Look for each of ``needles``, and for ``unescaped`` in all spellings of JSON."""
        self.needles = needles
        self.escaped = bool(unescaped)
        characters = unescaped[:_CHARACTERS]
        self._any = re.compile(rb"\\(?:%s)" % b"|".join(map(_escapes, set(characters))))
        self._whole = re.compile(b"".join(map(_spellings, characters)))

    def may_be_in(self, data: bytes) -> bool:
        """Can these bytes contain the text?"""
        for needle in self.needles:
            if needle in data:
                return True
        # Most data lacks the escapes, and it is much faster to look only for them.
        return self.escaped and bool(self._any.search(data) and self._whole.search(data))


def _escapes(character: str) -> bytes:
    """A pattern for what can follow the backslash in an escape of this character."""
    units = character.encode("utf-16-be").hex(" ", 2).split()
    forms = [r"\\".join(f"u(?i:{unit})" for unit in units)]
    if character in '"\\/\b\f\n\r\t':
        forms.append(re.escape(json.dumps(character)[-2]))
    if character == "\ufffd":  # the SQL puts it in place of NUL
        forms.append("u0000")
    return "|".join(forms).encode()


def _spellings(character: str) -> bytes:
    # In JSON, a backslash never stands for itself. That choice would take exponential time.
    plain = b"" if character == "\\" else re.escape(character.encode()) + b"|"
    return rb"(?:%s\\(?:%s))" % (plain, _escapes(character))


@dataclass(frozen=True, slots=True)
class Table:
    """Where the records of a table are, as SQL.

    ``rows`` has one row for each record, and ``item`` is its number in its frame. ``frames`` has
    the length of each frame. ``files`` selects the ID, the path and a bound for the size of the
    payloads of each file.
    """

    name: str
    rows: str
    item: str
    frames: str
    files: str


LOGS: Final = Table(
    "records",
    "_record_rows",
    "0",
    "_record_rows",
    "select file_id, path, largest_record from segments join files using (file_id) "
    "order by segments.topic, segments.partition, segments.base_offset",
)
JOURNAL: Final = Table(
    "staged_records",
    "staged_records",
    "item",
    "journal_frames",
    "select file_id, path, size from files "
    "where file_id = (select file_id from staged_records limit 1)",
)


@dataclass(slots=True)
class Part:
    """The payloads that may contain the text, in the frames that begin in a range of a file.

    No payload is longer than ``largest``. If the file was ``refused``, ``missed`` payloads could
    not be searched whole.
    """

    file_id: int
    path: str
    largest: int
    start: int
    end: int
    payloads: dict[Address, bytes] = field(default_factory=dict)
    grown: bool = False
    refused: str = ""
    missed: int = 0


class Parts:
    """The parts of all files of a table. Only the rows that meet the condition ``only`` count."""

    def __init__(
        self, rows: Rows, reader: EvidenceReader | None, table: Table, only: str = "true"
    ) -> None:
        self.rows, self.reader, self.table, self.only = rows, reader, table, only
        ((self._stored,),) = rows.execute("select payload_bytes from build").fetchall()
        self._range = (
            f"from {table.rows} where file_id = ? and position >= ? and position < ? and {only}"
        )

    def ranges(self) -> Iterator[Part]:
        """Yield the parts without payloads, in the order of topics, partitions and offsets."""
        for file_id, path, largest in self.rows.execute(self.table.files).fetchall():
            yield from self._divided(Part(file_id, from_name(path), largest, 0, 1 << 62), _PART)

    def each(self, sought: Sought) -> Iterator[Part]:
        """Yield the parts with their payloads."""
        for part in self.ranges():
            reader = self.reader if part.largest > self._stored else None
            yield from self._filled(part, reader, sought)

    def total(self) -> int:
        """The number of all records."""
        sql = "select sum(records) from segments"
        if self.table is JOURNAL:
            sql = f"select count(*) from staged_records where {self.only}"
        return int(self.rows.execute(sql).fetchone()[0])

    def count(self, part: Part, condition: str = "true") -> int:
        """The number of records in a part."""
        sql = f"select count(*) {self._range} and {condition}"
        return int(self.rows.execute(sql, (part.file_id, part.start, part.end)).fetchone()[0])

    def _divided(self, whole: Part, size: int) -> Iterator[Part]:
        sql, at = f"select position {self._range} order by position limit 1", whole.start
        while first := self.rows.execute(sql, (whole.file_id, at, whole.end)).fetchone():
            at = first[0] - first[0] % size + size
            yield Part(whole.file_id, whole.path, whole.largest, first[0], at)

    def _filled(self, part: Part, reader: EvidenceReader | None, sought: Sought) -> Iterator[Part]:
        if reader is not None:
            try:
                self._from_file(part, reader, sought)
            except ReadRefused as error:
                if part.end - part.start > _BLOCK:  # the other blocks may be unchanged
                    for block in self._divided(part, _BLOCK):
                        yield from self._filled(block, reader, sought)
                    return
                part.refused = str(error)
                part.missed = self.count(part, f"payload_bytes > {int(self._stored)}")
        if reader is None or part.refused:
            self._from_database(part, sought)
        yield part

    def _from_database(self, part: Part, sought: Sought) -> None:
        needles = [*sought.needles, *[b"\\"] * sought.escaped]
        tests = " or ".join("instr(cast(payload as blob), ?)" for _ in needles)
        found = self.rows.execute(
            f"select position, {self.table.item}, cast(payload as blob) {self._range} "
            f"and {f'({tests})' if all(needles) else 'payload is not null'}",
            (part.file_id, part.start, part.end, *(needles if all(needles) else ())),
        )
        part.payloads = {(at, item): data for at, item, data in found if sought.may_be_in(data)}

    def _from_file(self, part: Part, reader: EvidenceReader, sought: Sought) -> None:
        where = (part.file_id, part.start, part.end)
        last = self.rows.execute(
            f"select position + length from {self.table.frames} where file_id = ? and position = "
            f"(select position {self._range} order by position desc limit 1)",
            (part.file_id, *where),
        ).fetchone()
        found = last and read(self.rows, reader, part.file_id, part.start, last[0] - part.start)
        if not found:
            raise ReadRefused("the database has records outside their file; build it again")
        part.grown = found.grown
        if self.table is JOURNAL:
            sql = f"select position, item, payload_bytes {self._range} order by position"
            payloads = _staged(found, self.rows.execute(sql, where).fetchall())
        elif sought.may_be_in(found.data):
            sql = f"select position {self._range} order by position"
            payloads = _logged(found, [at for (at,) in self.rows.execute(sql, where)])
        else:
            return
        part.payloads = {address: data for address, data in payloads if sought.may_be_in(data)}
        if found.grown and not found.proven:
            for position, _ in part.payloads:
                read_frame(self.rows, reader, part.file_id, position)  # compares it with its row


def _frame(found: Excerpt, position: int) -> bytes:
    """The bytes that the length field at ``position`` covers."""
    at = position - found.position + 4
    return found.data[at : at + int.from_bytes(found.data[at - 4 : at], "big")]


def _changed(found: Excerpt, position: int) -> ReadRefused:
    return ReadRefused(
        f"{found.file.shown} was changed at byte {position:,} since the database was built"
    )


def _logged(found: Excerpt, positions: list[int]) -> Iterator[tuple[Address, bytes]]:
    """The payloads of a log. A text can be in every record, so they are decoded by columns."""
    bounds = _bounds(found, positions)
    for position, (start, end) in zip(positions, bounds, strict=False):
        yield (position, 0), found.data[start:end]
    for position in positions[len(bounds) :]:
        record = decoded(_frame(found, position))
        if record is None:
            raise _changed(found, position)
        yield (position, 0), record.payload


def _bounds(found: Excerpt, positions: list[int]) -> list[tuple[int, int]]:
    """Where the payloads begin and end, up to the first record of another format."""
    import numpy as np

    from cursus.formats.segment.columns import MAGICS, SLACK, decode_frames

    first = _frame(found, positions[0])
    if first[:4] not in MAGICS:
        return []
    data = np.frombuffer(found.data + bytes(SLACK), np.uint8)
    position = np.array(positions, np.int64)
    start = position - found.position
    # The length of a record that damaged bytes follow is wrong here, so the columns end before it.
    length = np.diff(start, append=len(found.data))
    begins = first[: 10 + int.from_bytes(first[4:6], "big")]
    payload = decode_frames(data, start, length, position, begins)[0].payload
    return list(zip(payload.start.tolist(), (payload.start + payload.length).tolist(), strict=True))


def _staged(found: Excerpt, rows: list[tuple[int, int, int]]) -> Iterator[tuple[Address, bytes]]:
    """The payloads of the journal. It stores them in JSON, so each frame must be decoded."""
    records: Sequence[journal.StagedRecord] = ()
    current = None
    for position, item, size in rows:
        if position != current:
            current, frame = position, _frame(found, position)
            end = position - found.position + 4 + len(frame)
            if journal.checksum(frame) != int.from_bytes(found.data[end : end + 4], "big"):
                raise _changed(found, position)
            try:
                records = journal.records_in(journal.decode(frame, versions=VERSIONS["B"]))
            except FormatError:
                raise _changed(found, position) from None
        text = records[item].message.payload if item < len(records) else None
        if text is None or len(payload := text.encode("utf-8", "surrogatepass")) != size:
            raise _changed(found, position)
        yield (position, item), payload
