"""Read the members of tar and zip archives, and pass them to ``extract`` to be written.

``sources`` calls :func:`unpack`. The content of a file decides its format, not its name.

An archive is read to its very end. Otherwise, an interrupted download would look like a log
directory that has lost its last files.

An incremental archive of GNU tar omits unchanged files, but has a *listing* of all names in each
directory. The listings are passed on too, so that an omitted file is not mistaken for a lost one.
"""

import errno
import io
import math
import os
import re
import stat
import struct
import tarfile
import time
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from decimal import Decimal
from typing import IO, Any, Final, cast

from cursus.console.progress import stage, tick
from cursus.evidence.fs import decompress
from cursus.evidence.fs.decompress import OPENERS
from cursus.evidence.fs.files import open_preserving_atime
from inspect_db.failure import Failure, MachineFailure
from inspect_db.sources import extract
from inspect_db.sources.extract import CHUNK_BYTES, Budget, Member, MemberType, Refused, Unpacked
from inspect_db.sources.file_types import is_tar_header

__all__ = ["DAMAGE_ERRORS", "OPENERS", "unpack"]

#: The libraries report damage in many ways. gzip and bz2 also raise ``OSError``.
DAMAGE_ERRORS: Final = (
    *(tarfile.TarError, zipfile.BadZipFile, zlib.error, *decompress.ERRORS),
    *(struct.error, ValueError, IndexError, ArithmeticError, RecursionError, NotImplementedError),
)
_ASK_AGAIN: Final = "Ask for the archive again"
_TRUNCATED: Final = f"ends too early, so files may be missing. {_ASK_AGAIN}"
_IF_SPLIT: Final = "If it is the first of several parts, join them with cat"
_TOO_LARGE: Final = "cannot be read here, because a header is too large. Unpack it first"
#: ``tarfile`` and ``zipfile`` read names and lists of any announced size into memory.
_MAX_HEADER_READ_BYTES: Final = 64 << 10
_MAX_HEADER_BYTES: Final = 4 << 20
#: An incremental archive lists all names of a directory in one header.
_MAX_LISTING_BYTES: Final = 32 << 20
_MAX_ZIP_LIST_BYTES: Final = 64 << 20
#: tar pads an archive to a multiple of its record size, which is 10 KiB unless ``-b`` is given.
#: Larger records are accepted if they divide one of these: powers of two, the default times a power
#: of two, and the 126 blocks of tapes. Accepting every size would hide most truncations.
_RECORD_SIZES: Final = (tarfile.RECORDSIZE << 13, 126 * tarfile.BLOCKSIZE)
_END_MARK_BYTES: Final = 2 * tarfile.BLOCKSIZE
#: The member types of GNU tar that ``tarfile`` does not know.
_DUMPDIR, _LABEL, _CONTINUED = b"D", b"V", b"M"
_PAX_RECORD: Final = re.compile(rb"(?P<length>[1-9][0-9]{0,9}) (?P<listing_key>GNU\.dumpdir=)?")
_TAR_NAME_FIELD: Final = slice(0, 100)
_TAR_MAGIC_FIELD: Final = slice(257, 265)
_MAX_MTIME_SECONDS: Final = Decimal(1 << 40)
_ZIP_CREATED_ON_UNIX: Final = 3
_ZIP_FLAG_ENCRYPTED: Final = 0x1
_ZIP_FLAG_UTF8_NAME: Final = 0x800
_ZIP_TAG_UNIX_TIME: Final = 0x5455
_ZIP_TAG_NTFS: Final = 0x000A
# 1970-01-01 as an NTFS time, which counts units of 100 ns since 1601.
_NTFS_1970: Final = 116_444_736_000_000_000


def unpack(path: str, name: str, form: str, root: str) -> Unpacked:
    """Unpack the archive at ``path``; see :func:`extract.unpack`. Raises :class:`Failure`.

    ``name`` is its name in messages, ``form`` its format, and ``root`` the directory to create.
    """
    failure = Failure
    try:
        archive_mtime = os.stat(path).st_mtime_ns
        if form == "zip":
            with (
                _ZipSource(path) as zip_file,
                zipfile.ZipFile(zip_file) as archive,
                _show_progress(zip_file),
            ):
                return extract.unpack(_read_zip_members(archive), root, archive_mtime)
        with (
            open(path, "rb", opener=open_preserving_atime) as file,
            closing(OPENERS[form](file)) as stream,
            _show_progress(file),
        ):
            return extract.unpack(_read_tar_members(_TarStream(stream)), root, archive_mtime)
    except Refused as error:
        reason = str(error)
    except EOFError:
        reason = f"{_TRUNCATED}. {_IF_SPLIT}"
    except MemoryError:
        failure = MachineFailure
        reason = "needs more memory than there is to decompress it. Unpack it on another machine"
    except NotImplementedError as error:
        reason = f"uses a feature that cannot be read here ({error}). Unpack it first"
    except DAMAGE_ERRORS as error:
        reason = f"is damaged or incomplete ({error}). {_ASK_AGAIN}"
    except OSError as error:  # its file name would show the private directory
        if error.errno is None:
            reason = f"is damaged or incomplete ({error}). {_ASK_AGAIN}"
        elif error.errno in {errno.ENOSPC, errno.EDQUOT}:
            failure = MachineFailure
            reason = (
                "does not fit into the temporary directory. Set TMPDIR to a place with more space"
            )
        elif error.errno == errno.EEXIST:  # members with the same name never cause this
            failure = MachineFailure
            reason = (
                "has names that the temporary directory cannot tell apart, such as Orders and "
                "orders. Set TMPDIR to a case-sensitive volume"
            )
        else:
            reason = f"cannot be unpacked: {error.strerror}"
    raise failure(f"{name} {reason}")


def _show_progress(file: IO[bytes]) -> AbstractContextManager[None]:
    """Show the progress of unpacking, measured by the position in ``file``."""
    fd = file.fileno()
    return stage("unpacking", os.fstat(fd).st_size, lambda: os.lseek(fd, 0, os.SEEK_CUR))


# -- tar -------------------------------------------------------------------------------


class _TarStream:
    """A forward-only file object for a tar archive, which limits the size of headers.

    ``tarfile`` parses only the headers, and would load one of any announced size. It calls
    :meth:`read`, which enforces the limits. We read the data of files with :meth:`read_exactly`.

    A directory listing can exceed those limits, and can be one of the ``LENGTH key=value`` records
    of an extended (pax) header. So :class:`_Header` calls :meth:`read_pax_header` just before
    ``tarfile`` reads such a header. That moves the listing to ``listing``, and the next
    :meth:`read` gives ``tarfile`` only the remaining records.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self.last_header = b""
        self._stream = stream
        self._position = 0
        self._header_bytes = 0
        # The records of a pax header, which the next ``read`` returns.
        self._pending_pax_records: bytes | None = None
        self.listing = b""

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        if not 0 <= position - self._position <= CHUNK_BYTES:  # only padding is skipped
            raise tarfile.ReadError("a member has a wrong size")
        self.read_exactly(position - self._position)

    def read(self, size: int) -> bytes:
        if self._pending_pax_records is not None:
            records, self._pending_pax_records = self._pending_pax_records, None
            return records
        self._count_header_bytes(size)
        self.last_header = self._stream.read(size)
        self._position += len(self.last_header)
        return self.last_header

    def _count_header_bytes(self, size: int) -> None:
        """Count ``size`` bytes towards the limits for headers."""
        self._header_bytes += size
        if size < 0:
            raise tarfile.ReadError("a header has a negative size")
        if size > _MAX_HEADER_READ_BYTES or self._header_bytes > _MAX_HEADER_BYTES:
            raise Refused(_TOO_LARGE)

    def read_listing(self, size: int) -> bytes:
        """Read bytes that may contain a directory listing, which has a higher size limit."""
        if not 0 <= size <= _MAX_LISTING_BYTES:
            raise Refused(_TOO_LARGE)
        return self.read_exactly(size)

    def read_pax_header(self, size: int) -> None:
        """Read a pax header. Keep its listing, and leave the rest for the next :meth:`read`."""
        padding = -size % tarfile.BLOCKSIZE
        data = self.read_listing(size + padding)
        position = 0
        while position < _MAX_HEADER_READ_BYTES and (record := _PAX_RECORD.match(data, position)):
            end = position + int(record["length"])
            if record["listing_key"]:
                self.listing = data[record.end() : end - 1]
                data = data[:position] + data[end:]
                break
            position = end
        self._count_header_bytes(len(data))
        self._pending_pax_records = data

    def read_exactly(self, size: int) -> bytes:
        """Read exactly ``size`` bytes, or raise ``EOFError``."""
        data = self._stream.read(size)
        self._position += len(data)
        if len(data) < size:
            raise EOFError
        return data

    def begin_header(self) -> None:
        """Reset the size limit and the listing for the headers of the next member."""
        self._header_bytes = 0
        self.listing = b""

    def verify_end(self) -> None:
        """Verify that only the end mark (two blocks of zeros) and padding follow the last member.

        ``tarfile`` stops silently at the first block that is not a valid header, which is now in
        ``last_header``. Any non-zero byte from there on means damage or a second archive. More
        zeros than tar writes suggest an interrupted download into a preallocated file.
        """
        if len(self.last_header) < tarfile.BLOCKSIZE:
            raise EOFError
        chunk = self.last_header
        start = self._position - tarfile.BLOCKSIZE
        zero_count = 0
        # Read to the end, because the decompressor compares its checksum after the last byte.
        while chunk and zero_count <= _END_MARK_BYTES + max(_RECORD_SIZES):
            has_data = chunk.count(0) < len(chunk)
            if has_data:
                leading_zeros = len(chunk) - len(chunk.lstrip(b"\0"))
                if zero_count + leading_zeros >= _END_MARK_BYTES:
                    raise Refused(
                        f"has more data after the end mark at byte {start:,}. Either several "
                        "archives were joined, or zeros have replaced a part. Unpack it first "
                        "with tar --ignore-zeros, and compare its sha256sum with the sender's"
                    )
                raise tarfile.ReadError(f"no valid header at byte {start:,}")
            zero_count += len(chunk)
            chunk = self._stream.read(CHUNK_BYTES)
        archive_size = start + zero_count
        # Padding is shorter than one record, and the record size divides the size of the archive.
        largest_record_size = max(math.gcd(archive_size, size) for size in _RECORD_SIZES)
        if zero_count >= _END_MARK_BYTES + max(tarfile.RECORDSIZE, largest_record_size):
            raise Refused(
                f"ends with more zeros than tar writes, from byte {start:,} on. An interrupted "
                f"download can look like this, so files may be missing. {_ASK_AGAIN}. If it was "
                "made with an unusual blocking factor (tar -b), unpack it first"
            )


class _Header(tarfile.TarInfo):
    """Adds support for the headers of incremental archives, through ``tarfile``'s subclass hook."""

    def _proc_member(self, archive: tarfile.TarFile) -> Any:
        stream = cast("_TarStream", archive.fileobj)
        if stream.last_header[_TAR_MAGIC_FIELD] == tarfile.GNU_MAGIC:
            # GNU tar stores two times where POSIX has the beginning of a long name.
            self.name = os.fsdecode(stream.last_header[_TAR_NAME_FIELD].partition(b"\0")[0])
        if self.type == tarfile.XHDTYPE:
            stream.read_pax_header(self.size)
        return super()._proc_member(archive)  # type: ignore[misc]


def _read_tar_members(stream: _TarStream) -> Iterator[Member]:
    try:
        archive = tarfile.TarFile(fileobj=cast("IO[bytes]", stream), tarinfo=_Header)
    except tarfile.ReadError:
        if stream.tell() <= tarfile.BLOCKSIZE and not _begins_tar(stream.last_header):
            raise Refused("is compressed, but is not a tar archive. Decompress it first") from None
        raise
    with archive:
        while (info := archive.next()) is not None:
            vars(archive)["members"].clear()  # tarfile would keep every header
            listing = stream.read_listing(info.size) if info.type == _DUMPDIR else stream.listing
            stream.begin_header()
            if info.type == _LABEL:
                continue
            kind = _tar_type(info)
            # pax headers have nanoseconds, which a float cannot hold.
            seconds = Decimal(info.pax_headers.get("mtime", info.mtime))
            seconds = max(min(seconds, _MAX_MTIME_SECONDS), -_MAX_MTIME_SECONDS)
            yield Member(
                info.name,
                kind,
                info.mode,
                mtime_ns=int(seconds * 10**9),
                size=info.size if kind == "file" else 0,
                target=info.linkname,
                chunks=_read_tar_chunks(stream, info),
                listing=listing,
            )
        stream.verify_end()


def _begins_tar(block: bytes) -> bool:
    return block[_TAR_MAGIC_FIELD].startswith(b"ustar") or is_tar_header(block)


def _tar_type(info: tarfile.TarInfo) -> MemberType:
    if info.isreg():
        return "file"
    if info.isdir() or info.type == _DUMPDIR:
        return "directory"
    if info.issym():
        return "symlink"
    if info.islnk():
        return "hardlink"
    if info.isfifo():
        return "fifo"
    if info.isdev():
        return "device"
    if info.type == _CONTINUED:
        raise Refused("is one volume of several. Unpack all of them first with tar --multi-volume")
    raise Refused(f"contains an entry of an unknown type: {info.name[:200]}. Unpack it first")


def _read_tar_chunks(stream: _TarStream, info: tarfile.TarInfo) -> Iterator[tuple[int, bytes]]:
    ranges = cast("list[tuple[int, int]] | None", info.sparse)
    if ranges is None:  # the file is not sparse
        ranges = [(0, info.size)]
    end = 0
    for start, size in ranges:
        if not size:
            continue
        if not end <= start < start + size <= info.size:
            raise tarfile.ReadError("the holes of a sparse file do not match its size")
        end = start + size
        for position in range(start, end, CHUNK_BYTES):
            tick()
            yield position, stream.read_exactly(min(CHUNK_BYTES, end - position))


# -- zip -------------------------------------------------------------------------------


class _ZipSource(io.BufferedReader):
    """A zip file that refuses the huge read with which ``zipfile`` would load a huge file list."""

    def __init__(self, path: str) -> None:
        super().__init__(io.FileIO(path, opener=open_preserving_atime))

    def read(self, size: int | None = -1, /) -> bytes:
        if size is not None and size > _MAX_ZIP_LIST_BYTES:
            raise Refused(f"has a list of files above the limit of {_MAX_ZIP_LIST_BYTES >> 20} MiB")
        return super().read(size)


def _read_zip_members(archive: zipfile.ZipFile) -> Iterator[Member]:
    budget = Budget()
    for info in archive.infolist():
        budget.count_entry(info.filename, info.file_size)
        if info.flag_bits & _ZIP_FLAG_ENCRYPTED:
            raise Refused("is encrypted. Unpack it with its password, and name the log directory")
        # zipfile does not limit the memory of the other methods.
        if info.compress_type not in {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
            raise Refused("uses another compression than deflate. Unpack it first")
    for info in archive.infolist():
        name = _decode_zip_name(info)
        mode = info.external_attr >> 16
        mtime_ns = _decode_zip_mtime(info)
        if name.endswith("/") or stat.S_ISDIR(mode):
            yield Member(name, "directory", mode or 0o700, mtime_ns)
        elif stat.S_ISLNK(mode):
            with archive.open(info) as link:
                yield Member(name, "symlink", mode, mtime_ns, target=os.fsdecode(link.read(4096)))
        else:
            chunks = _read_zip_chunks(archive, info)
            yield Member(name, "file", mode or 0o600, mtime_ns, info.file_size, chunks=chunks)


def _decode_zip_name(info: zipfile.ZipInfo) -> str:
    if info.create_system != _ZIP_CREATED_ON_UNIX:
        return info.filename.replace("\\", "/")  # Compress-Archive of PowerShell 5
    if info.flag_bits & _ZIP_FLAG_UTF8_NAME or info.filename != info.orig_filename:
        return info.filename
    return os.fsdecode(info.filename.encode("cp437"))  # zip stores the bytes of the name


def _decode_zip_mtime(info: zipfile.ZipInfo) -> int:
    """Return the modification time in nanoseconds.

    The extra fields are preferred, because the standard field has no time zone (APPNOTE 4.5, 4.6).
    """
    extra = info.extra
    while len(extra) >= 4:
        tag, size = struct.unpack_from("<HH", extra)
        field, extra = extra[4 : 4 + size], extra[4 + size :]
        if tag == _ZIP_TAG_UNIX_TIME and len(field) >= 5 and field[0] & 1:  # bit 0: has an mtime
            return int.from_bytes(field[1:5], "little") * 10**9
        if (
            tag == _ZIP_TAG_NTFS and len(field) >= 16 and field[4:6] == b"\1\0"
        ):  # attribute 1: times
            return (int.from_bytes(field[8:16], "little") - _NTFS_1970) * 100
    return int(time.mktime((*info.date_time, 0, 0, -1))) * 10**9


def _read_zip_chunks(
    archive: zipfile.ZipFile, info: zipfile.ZipInfo
) -> Iterator[tuple[int, bytes]]:
    position = 0
    with archive.open(info) as source:
        while data := source.read(CHUNK_BYTES):
            tick()
            yield position, data
            position += len(data)
    if position != info.file_size:
        raise zipfile.BadZipFile(f"{info.filename[:200]} is shorter than announced")
