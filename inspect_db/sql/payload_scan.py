"""Find the payloads that may contain a text, for :mod:`inspect_db.sql.search`.

Files are read in *chunks* of a few MiB, so that memory stays bounded and a search can stop early.

The database says where the records are. Their bytes come from the log directory, and only if they
are unchanged (:mod:`inspect_db.db.record_reader`). Where the files cannot be read, the beginnings
of the payloads in the database take their place. So a search with the files never finds less than
one without.

Both the logs and the transaction journal consist of *frames* with a 4-byte length prefix. A log
frame is one record, whereas a journal frame can hold many. A payload in JSON can spell any
character as an escape, so :class:`TextFilter` looks for those spellings too.
"""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import dropwhile
from typing import Final, NamedTuple

lazy import numpy as np

from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import journal as journal
from inspect_db.db.record_reader import (
    EvidenceReader,
    Excerpt,
    ReadRefused,
    SqlConnection,
    decode_any_format,
    read,
    read_frame,
)
from inspect_db.values import from_name
lazy from cursus.formats.segment.columns import MAGICS, PADDING_BYTES, decode_frames

#: A digest covers one block. The last record of a chunk reaches into the next block, which is then
#: checked twice. So a chunk has several blocks.
_BLOCK_BYTES: Final = 1 << 20
_CHUNK_BYTES: Final = 8 * _BLOCK_BYTES
#: The pattern for escapes covers only this many characters. The query checks the whole text.
_MAX_PATTERN_CHARACTERS: Final = 200
_OUTSIDE: Final = "the database has records outside their file; build it again"
#: The position of a frame, and the number of a record in it.
Address = tuple[int, int]


class RecordPlace(NamedTuple):
    """Where a search stops or begins: a file, and an :data:`Address` in it."""

    file_id: int
    position: int
    item: int = 0


class TextFilter:
    """A quick test that accepts every payload which the SQL of a search can accept."""

    def __init__(self, needles: Sequence[bytes], unescaped: str = "") -> None:
        """Look for each of ``needles``, and for ``unescaped`` in all spellings of JSON."""
        self.needles = needles
        self.matches_escapes = bool(unescaped)
        characters = unescaped[:_MAX_PATTERN_CHARACTERS]
        self._any_escape = re.compile(
            rb"\\(?:%s)" % b"|".join(map(_escape_pattern, set(characters)))
        )
        self._any_spelling = re.compile(b"".join(map(_spelling_pattern, characters)))

    def may_be_in(self, data: bytes) -> bool:
        """Can these bytes contain the text?"""
        for needle in self.needles:
            if needle in data:
                return True
        # Most data lacks the escapes, and it is much faster to look only for them.
        return self.matches_escapes and bool(
            self._any_escape.search(data) and self._any_spelling.search(data)
        )


def _escape_pattern(character: str) -> bytes:
    """A pattern for what can follow the backslash in an escape of this character."""
    units = character.encode("utf-16-be").hex(" ", 2).split()
    forms = [r"\\".join(f"u(?i:{unit})" for unit in units)]
    if character in '"\\/\b\f\n\r\t':
        forms.append(re.escape(json.dumps(character)[-2]))
    if character == "\ufffd":  # the SQL puts it in place of NUL
        forms.append("u0000")
    return "|".join(forms).encode()


def _spelling_pattern(character: str) -> bytes:
    """A pattern for a character in JSON, written as itself or as an escape."""
    # In JSON, a backslash never stands for itself. That choice would take exponential time.
    plain = b"" if character == "\\" else re.escape(character.encode()) + b"|"
    return rb"(?:%s\\(?:%s))" % (plain, _escape_pattern(character))


@dataclass(frozen=True, slots=True)
class SearchedTable:
    """Where the records of a table are, as SQL.

    ``item_sql`` is the number of a record in its frame. ``frame_table`` has the length of each
    frame. ``files_sql`` selects the ID, the path and a bound for the payload size of each file.
    """

    name: str
    record_table: str
    item_sql: str
    frame_table: str
    files_sql: str


LOGS: Final = SearchedTable(
    name="records",
    record_table="_record_rows",
    item_sql="0",
    frame_table="_record_rows",
    files_sql="select file_id, path, largest_record from segments join files using (file_id) "
    "order by segments.topic, segments.partition, segments.base_offset",
)
JOURNAL: Final = SearchedTable(
    name="staged_records",
    record_table="staged_records",
    item_sql="item",
    frame_table="journal_frames",
    files_sql="select file_id, path, size from files "
    "where file_id = (select file_id from staged_records limit 1)",
)


@dataclass(slots=True)
class Chunk:
    """The payloads that may contain the text, in the frames that begin in a range of a file.

    If the file could not be read, ``unsearched_count`` counts the payloads that were not searched
    in full.
    """

    file_id: int
    path: str
    max_payload_bytes: int
    start: int
    end: int
    payloads: dict[Address, bytes] = field(default_factory=dict)
    has_file_grown: bool = False
    read_error: str = ""
    unsearched_count: int = 0


class ChunkReader:
    """Reads the files of a table chunk by chunk, for the rows that meet the SQL ``row_filter``.

    It leaves out the records before ``start``.
    """

    def __init__(
        self,
        connection: SqlConnection,
        reader: EvidenceReader | None,
        table: SearchedTable,
        row_filter: str = "true",
        start: RecordPlace | None = None,
    ) -> None:
        self.connection = connection
        self.reader = reader
        self.table = table
        self.row_filter = row_filter
        self._start = start
        ((self._stored_bytes,),) = connection.execute("select payload_bytes from build").fetchall()
        self._range_sql = (
            f"from {table.record_table} "
            f"where file_id = ? and position >= ? and position < ? and {row_filter}"
        )

    def iter_ranges(self) -> Iterator[Chunk]:
        """Yield the chunks without payloads, in the order of topics, partitions and offsets."""
        files = self._list_files()
        if start := self._start:
            files = list(dropwhile(lambda file: file.file_id != start.file_id, files))
            files[:1] = [replace(file, start=start.position) for file in files[:1]]
        for file in files:
            yield from self._split(file, _CHUNK_BYTES)

    def _list_files(self) -> list[Chunk]:
        """One chunk for each whole file."""
        rows = self.connection.execute(self.table.files_sql).fetchall()
        return [Chunk(file_id, from_name(path), size, 0, 1 << 62) for file_id, path, size in rows]

    def iter_candidates(self, text_filter: TextFilter) -> Iterator[Chunk]:
        """Yield the chunks with their payloads."""
        for chunk in self.iter_ranges():
            # The file is needed only if a payload can be longer than what the database stores.
            reader = self.reader if chunk.max_payload_bytes > self._stored_bytes else None
            for part in self._read_candidates(chunk, reader, text_filter):
                # A search can begin in the middle of a frame of the journal.
                if self._start and self._start.file_id == part.file_id:
                    first = self._start.position, self._start.item
                    part.payloads = {at: data for at, data in part.payloads.items() if at >= first}
                yield part

    def count_before(self, place: RecordPlace) -> int:
        """The number of records before the frame at ``place``."""
        total = 0
        for file in self._list_files():
            if file.file_id == place.file_id:
                return total + self.count(replace(file, end=place.position))
            total += self.count(file)
        return total

    def count_all(self) -> int:
        """The number of all records."""
        sql = "select sum(records) from segments"
        if self.table is JOURNAL:
            sql = f"select count(*) from staged_records where {self.row_filter}"
        return int(self.connection.execute(sql).fetchone()[0])

    def count(self, chunk: Chunk, condition: str = "true") -> int:
        """The number of records in a chunk."""
        sql = f"select count(*) {self._range_sql} and {condition}"
        return int(
            self.connection.execute(sql, (chunk.file_id, chunk.start, chunk.end)).fetchone()[0]
        )

    def _split(self, chunk: Chunk, size: int) -> Iterator[Chunk]:
        """Split a chunk at multiples of ``size`` bytes, and skip the ranges without records."""
        sql = f"select position {self._range_sql} order by position limit 1"
        end = chunk.start
        while row := self.connection.execute(sql, (chunk.file_id, end, chunk.end)).fetchone():
            (start,) = row
            end = start - start % size + size
            yield Chunk(chunk.file_id, chunk.path, chunk.max_payload_bytes, start, end)

    def _read_candidates(
        self, chunk: Chunk, reader: EvidenceReader | None, text_filter: TextFilter
    ) -> Iterator[Chunk]:
        """Read the candidate payloads of a chunk from its file, or else from the database."""
        if reader is not None:
            try:
                self._read_from_file(chunk, reader, text_filter)
            except ReadRefused as error:
                if chunk.end - chunk.start > _BLOCK_BYTES:  # the other blocks may be unchanged
                    for block in self._split(chunk, _BLOCK_BYTES):
                        yield from self._read_candidates(block, reader, text_filter)
                    return
                chunk.read_error = str(error)
                chunk.unsearched_count = self.count(
                    chunk, f"payload_bytes > {int(self._stored_bytes)}"
                )
        if reader is None or chunk.read_error:
            self._read_from_database(chunk, text_filter)
        yield chunk

    def _read_from_database(self, chunk: Chunk, text_filter: TextFilter) -> None:
        # SQL preselects the payloads with a needle, or with a backslash that may begin an escape.
        needles = list(text_filter.needles)
        if text_filter.matches_escapes:
            needles.append(b"\\")
        if all(needles):
            test = " or ".join("instr(cast(payload as blob), ?)" for _ in needles)
        else:  # an empty needle matches every payload
            test = "payload is not null"
            needles = []
        cursor = self.connection.execute(
            f"select position, {self.table.item_sql}, cast(payload as blob) {self._range_sql} "
            f"and ({test})",
            (chunk.file_id, chunk.start, chunk.end, *needles),
        )
        chunk.payloads = {
            (position, item): data for position, item, data in cursor if text_filter.may_be_in(data)
        }

    def _read_from_file(
        self, chunk: Chunk, reader: EvidenceReader, text_filter: TextFilter
    ) -> None:
        bounds = (chunk.file_id, chunk.start, chunk.end)
        end_row = self.connection.execute(
            f"select position + length from {self.table.frame_table} "
            "where file_id = ? and position = "
            f"(select position {self._range_sql} order by position desc limit 1)",
            (chunk.file_id, *bounds),
        ).fetchone()
        excerpt = end_row and read(
            self.connection, reader, chunk.file_id, chunk.start, end_row[0] - chunk.start
        )
        if not excerpt:
            raise ReadRefused(_OUTSIDE)
        chunk.has_file_grown = excerpt.has_file_grown
        if self.table is JOURNAL:
            sql = f"select position, item, payload_bytes {self._range_sql} order by position"
            payloads = _journal_payloads(excerpt, self.connection.execute(sql, bounds).fetchall())
        elif text_filter.may_be_in(excerpt.data):
            sql = f"select position {self._range_sql} order by position"
            payloads = _log_payloads(
                excerpt,
                [record_position for (record_position,) in self.connection.execute(sql, bounds)],
            )
        else:
            return
        chunk.payloads = {
            address: data for address, data in payloads if text_filter.may_be_in(data)
        }
        # The file has grown since the build, and no stored digest proves that these bytes are
        # unchanged. ``read_frame`` raises ``ReadRefused`` if a record differs from its row.
        if excerpt.has_file_grown and not excerpt.is_verified:
            for position, _ in chunk.payloads:
                read_frame(self.connection, reader, chunk.file_id, position)


def read_staged_payloads(
    connection: SqlConnection, reader: EvidenceReader, file_id: int, position: int
) -> dict[Address, bytes]:
    """The payloads of the records in one frame of the journal. Raises :class:`ReadRefused`."""
    where, frame = "where file_id = ? and position = ?", (file_id, position)
    rows = connection.execute(
        f"select position, item, payload_bytes from staged_records {where}", frame
    ).fetchall()
    if not rows:
        return {}
    (length,) = connection.execute(f"select length from journal_frames {where}", frame).fetchone()
    if (excerpt := read(connection, reader, file_id, position, length)) is None:
        raise ReadRefused(_OUTSIDE)
    return dict(_journal_payloads(excerpt, rows))


def _frame_body(excerpt: Excerpt, position: int) -> bytes:
    """The bytes that the length field at ``position`` covers."""
    start = position - excerpt.position + 4
    return excerpt.data[start : start + int.from_bytes(excerpt.data[start - 4 : start], "big")]


def _changed_error(excerpt: Excerpt, position: int) -> ReadRefused:
    return ReadRefused(
        f"{excerpt.file.display_path} was changed at byte {position:,} since the database was built"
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
    decoded_position = None
    for position, item, size in rows:
        if position != decoded_position:
            decoded_position = position
            frame = _frame_body(excerpt, position)
            end = position - excerpt.position + 4 + len(frame)
            if journal.checksum(frame) != int.from_bytes(excerpt.data[end : end + 4], "big"):
                raise _changed_error(excerpt, position)
            try:
                records = journal.list_records_of_frame(
                    journal.decode(frame, versions=journal.KNOWN_VERSIONS)
                )
            except FormatError:
                raise _changed_error(excerpt, position) from None
        text = records[item].message.payload if item < len(records) else None
        if text is None or len(payload := text.encode("utf-8", "surrogatepass")) != size:
            raise _changed_error(excerpt, position)
        yield (position, item), payload
