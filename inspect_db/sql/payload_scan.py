"""Find the payloads that may contain a text, for :mod:`inspect_db.sql.search`.

Files are read in *chunks* of a few MiB, so that memory stays bounded and a search can stop early.

The database says where the records are. Their bytes come from the log directory, and only if they
are unchanged (:mod:`inspect_db.db.record_reader`). Where the files cannot be read, the beginnings
of the payloads in the database take their place. So a search with evidence never finds less than
one without.

A *frame* is one record of a log, or one entry of the transaction journal, with its 4-byte length
prefix. A journal frame can hold many records. An *excerpt* is a range of bytes from a file. It is
``proven`` if it matches a digest from the build, and ``grown`` if the file has become longer since.
The argument ``rows`` is the database connection, unless a docstring says otherwise.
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
from inspect_db.sql.functions import decode_any_format
from inspect_db.values import from_name

#: A digest covers one block. The last record of a chunk reaches into the next block, which is then
#: checked twice. So a chunk has several blocks.
_BLOCK_BYTES: Final = 1 << 20
_CHUNK_BYTES: Final = 8 * _BLOCK_BYTES
#: The pattern for escapes covers only this many characters. The query checks the whole text.
_CHARACTERS: Final = 200
#: The position of a frame, and the number of a record in it.
Address = tuple[int, int]


class TextFilter:
    """A quick test that accepts every payload which the SQL of a search can accept."""

    def __init__(self, needles: Sequence[bytes], unescaped: str = "") -> None:
        """Look for each of ``needles``, and for ``unescaped`` in all spellings of JSON."""
        self.needles = needles
        self.escaped = bool(unescaped)
        characters = unescaped[:_CHARACTERS]
        # Matches the escape of any one character. ``_whole`` matches the text, escaped or not.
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
    """A pattern for a character in JSON, written as itself or as an escape."""
    # In JSON, a backslash never stands for itself. That choice would take exponential time.
    plain = b"" if character == "\\" else re.escape(character.encode()) + b"|"
    return rb"(?:%s\\(?:%s))" % (plain, _escapes(character))


@dataclass(frozen=True, slots=True)
class SearchedTable:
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


LOGS: Final = SearchedTable(
    "records",
    "_record_rows",
    "0",
    "_record_rows",
    "select file_id, path, largest_record from segments join files using (file_id) "
    "order by segments.topic, segments.partition, segments.base_offset",
)
JOURNAL: Final = SearchedTable(
    "staged_records",
    "staged_records",
    "item",
    "journal_frames",
    "select file_id, path, size from files "
    "where file_id = (select file_id from staged_records limit 1)",
)


@dataclass(slots=True)
class Chunk:
    """The payloads that may contain the text, in the frames that begin in a range of a file.

    No payload is longer than ``largest``. ``refused`` says why the file could not be read, and
    ``missed`` counts the payloads that were therefore not searched in full.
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


class ChunkReader:
    """Reads the files of a table chunk by chunk, for the rows that meet the SQL ``only``."""

    def __init__(
        self, rows: Rows, reader: EvidenceReader | None, table: SearchedTable, only: str = "true"
    ) -> None:
        self.rows, self.reader, self.table, self.only = rows, reader, table, only
        ((self._stored_bytes,),) = rows.execute("select payload_bytes from build").fetchall()
        self._range_sql = (
            f"from {table.rows} where file_id = ? and position >= ? and position < ? and {only}"
        )

    def ranges(self) -> Iterator[Chunk]:
        """Yield the chunks without payloads, in the order of topics, partitions and offsets."""
        for file_id, path, largest in self.rows.execute(self.table.files).fetchall():
            yield from self._split(
                Chunk(file_id, from_name(path), largest, 0, 1 << 62), _CHUNK_BYTES
            )

    def each(self, text_filter: TextFilter) -> Iterator[Chunk]:
        """Yield the chunks with their payloads."""
        for chunk in self.ranges():
            # The file is needed only if a payload can be longer than what the database stores.
            reader = self.reader if chunk.largest > self._stored_bytes else None
            yield from self._read_candidates(chunk, reader, text_filter)

    def total(self) -> int:
        """The number of all records."""
        sql = "select sum(records) from segments"
        if self.table is JOURNAL:
            sql = f"select count(*) from staged_records where {self.only}"
        return int(self.rows.execute(sql).fetchone()[0])

    def count(self, chunk: Chunk, condition: str = "true") -> int:
        """The number of records in a chunk."""
        sql = f"select count(*) {self._range_sql} and {condition}"
        return int(self.rows.execute(sql, (chunk.file_id, chunk.start, chunk.end)).fetchone()[0])

    def _split(self, chunk: Chunk, size: int) -> Iterator[Chunk]:
        """Split a chunk at multiples of ``size`` bytes, and skip the ranges without records."""
        sql, start = f"select position {self._range_sql} order by position limit 1", chunk.start
        while first := self.rows.execute(sql, (chunk.file_id, start, chunk.end)).fetchone():
            start = first[0] - first[0] % size + size
            yield Chunk(chunk.file_id, chunk.path, chunk.largest, first[0], start)

    def _read_candidates(
        self, chunk: Chunk, reader: EvidenceReader | None, text_filter: TextFilter
    ) -> Iterator[Chunk]:
        """Read the candidate payloads of a chunk from its file, or else from the database."""
        if reader is not None:
            try:
                self._from_file(chunk, reader, text_filter)
            except ReadRefused as error:
                if chunk.end - chunk.start > _BLOCK_BYTES:  # the other blocks may be unchanged
                    for block in self._split(chunk, _BLOCK_BYTES):
                        yield from self._read_candidates(block, reader, text_filter)
                    return
                chunk.refused = str(error)
                chunk.missed = self.count(chunk, f"payload_bytes > {int(self._stored_bytes)}")
        if reader is None or chunk.refused:
            self._from_database(chunk, text_filter)
        yield chunk

    def _from_database(self, chunk: Chunk, text_filter: TextFilter) -> None:
        # SQL preselects the payloads with a needle, or with a backslash that may begin an escape.
        # An empty needle matches every payload.
        needles = [*text_filter.needles, *[b"\\"] * text_filter.escaped]
        tests = " or ".join("instr(cast(payload as blob), ?)" for _ in needles)
        cursor = self.rows.execute(
            f"select position, {self.table.item}, cast(payload as blob) {self._range_sql} "
            f"and {f'({tests})' if all(needles) else 'payload is not null'}",
            (chunk.file_id, chunk.start, chunk.end, *(needles if all(needles) else ())),
        )
        chunk.payloads = {
            (position, item): data for position, item, data in cursor if text_filter.may_be_in(data)
        }

    def _from_file(self, chunk: Chunk, reader: EvidenceReader, text_filter: TextFilter) -> None:
        bounds = (chunk.file_id, chunk.start, chunk.end)
        last = self.rows.execute(
            f"select position + length from {self.table.frames} where file_id = ? and position = "
            f"(select position {self._range_sql} order by position desc limit 1)",
            (chunk.file_id, *bounds),
        ).fetchone()
        excerpt = last and read(
            self.rows, reader, chunk.file_id, chunk.start, last[0] - chunk.start
        )
        if not excerpt:
            raise ReadRefused("the database has records outside their file; build it again")
        chunk.grown = excerpt.grown
        if self.table is JOURNAL:
            sql = f"select position, item, payload_bytes {self._range_sql} order by position"
            payloads = _journal_payloads(excerpt, self.rows.execute(sql, bounds).fetchall())
        elif text_filter.may_be_in(excerpt.data):
            sql = f"select position {self._range_sql} order by position"
            payloads = _log_payloads(
                excerpt, [record_position for (record_position,) in self.rows.execute(sql, bounds)]
            )
        else:
            return
        chunk.payloads = {
            address: data for address, data in payloads if text_filter.may_be_in(data)
        }
        if excerpt.grown and not excerpt.proven:
            for position, _ in chunk.payloads:
                read_frame(self.rows, reader, chunk.file_id, position)  # compares it with its row


def _frame_body(excerpt: Excerpt, position: int) -> bytes:
    """The bytes that the length field at ``position`` covers."""
    start = position - excerpt.position + 4
    return excerpt.data[start : start + int.from_bytes(excerpt.data[start - 4 : start], "big")]


def _changed_error(excerpt: Excerpt, position: int) -> ReadRefused:
    return ReadRefused(
        f"{excerpt.file.shown} was changed at byte {position:,} since the database was built"
    )


def _log_payloads(excerpt: Excerpt, positions: list[int]) -> Iterator[tuple[Address, bytes]]:
    """Yield the payloads of a log. They are decoded in bulk, because every record may match."""
    bounds = _payload_bounds(excerpt, positions)
    for position, (start, end) in zip(positions, bounds, strict=False):
        yield (position, 0), excerpt.data[start:end]
    for position in positions[len(bounds) :]:
        record = decode_any_format(_frame_body(excerpt, position))
        if record is None:
            raise _changed_error(excerpt, position)
        yield (position, 0), record.payload


def _payload_bounds(excerpt: Excerpt, positions: list[int]) -> list[tuple[int, int]]:
    """Where the payloads begin and end, up to the first record of another format."""
    import numpy as np

    from cursus.formats.segment.columns import MAGICS, PADDING_BYTES, decode_frames

    first = _frame_body(excerpt, positions[0])
    if first[:4] not in MAGICS:
        return []
    data = np.frombuffer(excerpt.data + bytes(PADDING_BYTES), np.uint8)
    position = np.array(positions, np.int64)
    start = position - excerpt.position
    # The length of a record that damaged bytes follow is wrong here, so the columns end before it.
    length = np.diff(start, append=len(excerpt.data))
    # The magic (4 bytes), the topic with its length (2) and the partition (4).
    record_prefix = first[: 10 + int.from_bytes(first[4:6], "big")]
    payload = decode_frames(data, start, length, position, record_prefix)[0].payload
    return list(zip(payload.start.tolist(), (payload.start + payload.length).tolist(), strict=True))


def _journal_payloads(
    excerpt: Excerpt, rows: list[tuple[int, int, int]]
) -> Iterator[tuple[Address, bytes]]:
    """The payloads of the journal. It stores them in JSON, so each frame must be decoded.

    ``rows`` has the frame position, the index in the frame and the payload size of each record.
    """
    records: Sequence[journal.StagedRecord] = ()
    current = None
    for position, item, size in rows:
        if position != current:
            current, frame = position, _frame_body(excerpt, position)
            end = position - excerpt.position + 4 + len(frame)
            if journal.checksum(frame) != int.from_bytes(excerpt.data[end : end + 4], "big"):
                raise _changed_error(excerpt, position)
            try:
                # Profile B accepts every known version of the payload.
                records = journal.records_in(journal.decode(frame, versions=VERSIONS["B"]))
            except FormatError:
                raise _changed_error(excerpt, position) from None
        text = records[item].message.payload if item < len(records) else None
        if text is None or len(payload := text.encode("utf-8", "surrogatepass")) != size:
            raise _changed_error(excerpt, position)
        yield (position, item), payload
