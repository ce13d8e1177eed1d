"""Read the bytes of a record that a database describes, or refuse if they have changed.

SQL functions such as ``payload()``, the payload search and the web pages read through this module.

The database contains the position of each record, and the log directory contains its bytes. Files
are read only below the directory that the user named, and symbolic links are not followed. So a
forged database cannot make this module read other files.

The checks are done in this order:

1. The file exists, is a regular file, and is not shorter than before.
2. If the database has digests of the file's blocks (always for logs, and for other files with
   ``build --hash``), each block that is read must have the same digest. This check also succeeds in
   a copy of the directory.
3. Otherwise, the file must have the same device and inode. If the file has not grown, it must also
   have the same change time, which programs cannot set. If it has grown, the record must match its
   row in the database.

If a check fails, :class:`ReadRefused` is raised.

A *frame* is a record with its 4-byte length prefix.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
lazy import hashlib

from cursus.catalogue.findings import FormatError
from cursus.console.display import safe_text
from cursus.formats import record as codec
from inspect_db.failure import Failure
from inspect_db.schema import SqlConnection as SqlConnection
from inspect_db.values import (
    from_name,
    from_number,
    from_number_or_none,
    name_bytes,
    to_sql_name_or_none,
)
lazy from cursus.evidence.detect import require_log_directory
lazy from cursus.evidence.directory import LogDirectory
lazy from cursus.evidence.errors import LogDirectoryError
lazy from cursus.evidence.fs.files import EvidenceFile
lazy from cursus.evidence.fs.location import Location
lazy from cursus.formats.metadata.aggregate_files import VERSION_LENGTH
lazy from cursus.formats.segment import later_records, older_records
lazy from cursus.replay.interfaces import UnreadableError

# This module imports the code that opens files only when it is used, because that code needs NumPy
# and most queries read only the database.

_PREFIX_BYTES: Final = 4
_REBUILD_ADVICE: Final = "build the database again to see the current content"
#: Default limit for the size of a result, in bytes.
DEFAULT_LIMIT: Final = 64 << 10
#: Maximum size of a result: the longest record with its length prefix.
MAX_LIMIT: Final = codec.MAX_RECORD_BYTES + _PREFIX_BYTES


class ReadRefused(ValueError):
    """The bytes for this row cannot be shown. The message says why and what to do."""


def open_directory(log_dir: str | Location, *, walk: bool = True) -> LogDirectory:
    """Open a log directory for inspection, without changing it. Raises :class:`Failure`.

    If ``walk`` is false, the files in the directory are not listed.
    """
    try:
        if isinstance(log_dir, str):
            require_log_directory(log_dir)
        return LogDirectory.at(log_dir, walk=walk)
    except LogDirectoryError as error:
        raise Failure.of(error) from None


class EvidenceReader:
    """Opens files in a log directory.

    The directory is opened on first use, and again if it was replaced. The reader does not list the
    files in it, because the database contains all paths. Only one thread at a time may use a
    reader.
    """

    def __init__(self, log_dir: str | Location) -> None:
        self.log_dir = log_dir
        self._directory: LogDirectory | None = None
        self._last_block: tuple[object, bytes] = None, b""

    def open(self, path: str) -> EvidenceFile:
        """Open a file below the directory. Raises :class:`ReadRefused`."""
        if self._directory is not None and not self._directory.is_still_at(self.log_dir):
            self.close()
        try:
            if self._directory is None:
                self._directory = LogDirectory.at(self.log_dir, walk=False)
            return self._directory.open(path)
        except LogDirectoryError as error:
            raise ReadRefused(
                f"the log directory cannot be read: {safe_text(str(error))}"
            ) from None
        except UnreadableError as error:
            shown = safe_text(path, 200)
            raise ReadRefused(f"{shown}: {safe_text(error.finding.message)}") from None
        finally:
            if self._directory is not None:
                self._directory.close_cached_directory()

    def read_block(
        self, source: EvidenceFile, start: int, size: int, digest: bytes
    ) -> bytes | None:
        """Read a block, or return ``None`` if it has another digest. Raises ``OSError``.

        The last block is kept while its file is unchanged, because ``payload()`` reads one record
        at a time, and a block has thousands.
        """
        stat = source.stat()
        identity = stat.st_dev, stat.st_ino, stat.st_ctime_ns, start, digest
        last_identity, block = self._last_block  # read once, because threads can share a reader
        if last_identity != identity:
            block = read_fully(source, size, start)
            if hashlib.sha256(block).digest() != digest:
                return None
            self._last_block = identity, block
        return block

    def close(self) -> None:
        """Close the directory. It is opened again when needed."""
        if self._directory is not None:
            self._directory.close()
            self._directory = None

    def __del__(self) -> None:
        # Datasette discards connections without closing their readers.
        self.close()


@dataclass(frozen=True, slots=True)
class KnownFile:
    """The description of a file in the database."""

    file_id: int
    path: str
    kind: str
    size: int
    ctime_ns: int | None
    device: int | None
    inode: int | None
    segment: bool

    @property
    def display_path(self) -> str:
        """The path with unsafe characters escaped."""
        return safe_text(self.path, 200)


def find_file(connection: SqlConnection, file_id: int) -> KnownFile | None:
    """The row of a file, or ``None`` if the database has no regular file with this ID."""
    row = connection.execute(
        "select f.path, f.kind, f.size, f.ctime_ns, f.device, f.inode, s.file_id is not null "
        "from files as f left join segments as s on s.file_id = f.file_id "
        "where f.file_id = ? and f.type = 'file'",
        (file_id,),
    ).fetchone()
    if row is None:
        return None
    path, kind, size, ctime_ns, device, inode, segment = row
    try:
        return KnownFile(
            file_id=file_id,
            path=from_name(path),
            kind=str(kind),
            size=size,
            ctime_ns=from_number_or_none(ctime_ns),
            device=from_number_or_none(device),
            inode=from_number_or_none(inode),
            segment=bool(segment),
        )
    except AttributeError, TypeError, ValueError:
        raise ReadRefused(
            f"the row of file {file_id} contains a value that a build never writes; "
            "build the database again"
        ) from None


@dataclass(frozen=True, slots=True)
class Excerpt:
    """Bytes of a file at a position.

    They are verified if their digests match the database. The file may have grown since the build.
    """

    file: KnownFile
    position: int
    data: bytes
    is_verified: bool
    has_file_grown: bool


def read(
    connection: SqlConnection, reader: EvidenceReader, file_id: int, position: int, length: int
) -> Excerpt | None:
    """Read at most ``length`` bytes of a file. Raises :class:`ReadRefused`.

    Bytes that were appended after the build are not read. Returns ``None`` if the file had no bytes
    at this position when the database was built.
    """
    file = find_file(connection, file_id)
    if file is None or not 0 <= position < file.size:
        return None
    with reader.open(file.path) as source:
        return _read_excerpt(connection, reader, file, source, position, length)


def read_frame(
    connection: SqlConnection, reader: EvidenceReader, file_id: int, position: int
) -> Excerpt | None:
    """Read the frame of the record at ``position``, including the length prefix.

    Returns ``None`` if there is no complete frame at this position. Bytes that were appended after
    the build are not read. Raises :class:`ReadRefused`.
    """
    file = find_file(connection, file_id)
    if file is None or not file.segment or not 0 <= position <= file.size - _PREFIX_BYTES:
        return None
    with reader.open(file.path) as source:
        length_prefix = _read_excerpt(connection, reader, file, source, position, _PREFIX_BYTES)
        length = int.from_bytes(length_prefix.data, "big")
        if not 0 < length <= min(file.size - position - _PREFIX_BYTES, codec.MAX_RECORD_BYTES):
            return None
        excerpt = _read_excerpt(connection, reader, file, source, position, _PREFIX_BYTES + length)
    if excerpt.has_file_grown and not excerpt.is_verified:
        _check_against_row(connection, excerpt)
    return excerpt


def decode_any_format(data: bytes | None) -> codec.Record | None:
    """The record in any format, or ``None`` if the bytes are not a record."""
    if data is None:
        return None
    try:
        return later_records.decode(data)
    except FormatError:
        older = older_records.decode_for_any_partition(data)
        return older[1] if older else None  # the first item is the layout


def read_snapshot_payload(
    connection: SqlConnection, reader: EvidenceReader, file_id: int, position: int, limit: int
) -> bytes | None:
    """Read at most ``limit`` bytes of the aggregate snapshot at ``position``.

    Returns ``None`` if there is no such snapshot. Raises :class:`ReadRefused`.
    """
    row = connection.execute(
        "select key, version, payload_bytes from aggregate_snapshots "
        "where file_id = ? and position = ?",
        (file_id, position),
    ).fetchone()
    if row is None:
        return None
    key, version, size = row
    # In both formats, the payload follows the key with its length, the version, and its own length.
    header = name_bytes(key) + VERSION_LENGTH.pack(from_number(version), size)
    start = 2 + len(header)
    excerpt = read(connection, reader, file_id, position, start + min(size, limit))
    if excerpt is None:
        return None
    if excerpt.data[2:start] != header:
        raise ReadRefused(
            f"{excerpt.file.display_path} was changed since the database was built: another "
            f"snapshot is at byte {position:,}; {_REBUILD_ADVICE}"
        )
    return excerpt.data[start:]


def _read_excerpt(
    connection: SqlConnection,
    reader: EvidenceReader,
    file: KnownFile,
    source: EvidenceFile,
    position: int,
    length: int,
) -> Excerpt:
    """Read a range of an open file, and check that it has not changed since the build."""
    length = min(length, file.size - position)
    grown = _check_size(file, source)
    try:
        blocks = connection.execute(
            "select position, length, sha256 from _file_blocks where file_id = ? "
            "and position + length > ? and position < ? order by block",
            (file.file_id, position, position + length),
        ).fetchall()
        if blocks:
            data = _read_verified(reader, file, source, blocks, position, length)
        else:
            _check_same_file(file, source, grown)
            data = read_fully(source, length, position)
        grown = _check_size(file, source)
    except OSError as error:
        raise ReadRefused(f"{file.display_path}: {error.strerror or error}") from None
    if len(data) != length:
        raise ReadRefused(f"{file.display_path} became shorter while it was being read")
    return Excerpt(file, position, data, is_verified=bool(blocks), has_file_grown=grown)


def _check_size(file: KnownFile, source: EvidenceFile) -> bool:
    """Return whether the file has grown. Raises :class:`ReadRefused` if it is shorter."""
    size = source.stat().st_size
    if size < file.size:
        raise ReadRefused(
            f"{file.display_path} is shorter than it was when the database was built "
            f"({size:,} of {file.size:,} bytes are left); {_REBUILD_ADVICE}"
        )
    return size > file.size


def _check_same_file(file: KnownFile, source: EvidenceFile, grown: bool) -> None:
    """Check by inode and change time that a file without digests is unchanged."""
    stat = source.stat()
    if (stat.st_dev, stat.st_ino) != (file.device, file.inode):
        raise ReadRefused(
            f"{file.display_path} was replaced by another file since the database was built; "
            f"{_REBUILD_ADVICE} "
            "(a database built with --hash can tell whether the bytes are the same)"
        )
    if stat.st_ctime_ns != file.ctime_ns and not grown:
        raise ReadRefused(
            f"{file.display_path} was touched since the database was built and has not grown; "
            f"{_REBUILD_ADVICE} "
            "(a database built with --hash can tell whether these bytes changed)"
        )


def _read_verified(
    reader: EvidenceReader,
    file: KnownFile,
    source: EvidenceFile,
    blocks: Sequence[Any],
    position: int,
    length: int,
) -> bytes:
    """Read whole blocks, check their digests, and return the requested bytes."""
    next_position = position
    parts = []
    for start, size, digest in blocks:
        if start > next_position or not 0 < size <= MAX_LIMIT:
            break
        block = reader.read_block(source, start, size, digest)
        if block is None:
            raise ReadRefused(
                f"{file.display_path} was changed since the database was built, "
                f"between byte {start:,} "
                f"and byte {start + size:,}; {_REBUILD_ADVICE}"
            )
        parts.append(block[next_position - start : position + length - start])
        next_position = start + size
    if next_position < position + length:
        raise ReadRefused(f"{file.display_path}: the database has no digest for all of these bytes")
    return b"".join(parts)


def read_fully(source: EvidenceFile, length: int, position: int) -> bytes:
    """Read ``length`` bytes, or fewer at the end of the file. Raises ``OSError``."""
    parts = []
    while length > 0:
        data = source.pread(min(length, 1 << 20), position)
        if not data:
            break
        parts.append(data)
        position += len(data)
        length -= len(data)
    return b"".join(parts)


def _check_against_row(connection: SqlConnection, excerpt: Excerpt) -> None:
    """Check that a record in a file that has grown still matches its row in the database."""
    row = connection.execute(
        "select length, record_offset, key, payload_bytes from records "
        "where file_id = ? and position = ?",
        (excerpt.file.file_id, excerpt.position),
    ).fetchone()
    if row is None:
        return
    length, offset, key, payload_bytes = row
    body = excerpt.data[_PREFIX_BYTES:]
    record = None
    try:
        record = codec.decode(body)
    except FormatError:
        if older := older_records.decode_for_any_partition(body):
            older_layout, record = older
            if older_layout == older_records.A:  # this layout stores no offset, so it decodes as 0
                offset = 0
    is_same_record = (
        record is not None
        and len(excerpt.data) == length
        and record.offset == from_number(offset)
        and to_sql_name_or_none(record.key) == key
        and len(record.payload) == payload_bytes
    )
    if not is_same_record:
        raise ReadRefused(
            f"{excerpt.file.display_path} was changed since the "
            "database was built: another record is "
            f"at byte {excerpt.position:,}; {_REBUILD_ADVICE}"
        )
