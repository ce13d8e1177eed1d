"""Write the table ``files``: the entries of the log directory, and digests of their content."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Self

from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.layout import JOURNAL, FileClass, file_class
from cursus.replay.interfaces import Entry
from inspect_db.load.scan.digests import read_blocks
from inspect_db.load.writer import Row, Writer

_HASHED_CLASSES: Final = {FileClass.AUTHORITATIVE, FileClass.DERIVED, FileClass.CLIENT_DATA}


@dataclass(frozen=True, slots=True)
class FileDigests:
    """Digests of a file.

    ``sha256`` is the digest of the whole file. It is computed only with ``--hash``.

    ``content`` is computed from the digests of the file's blocks, and is what updates compare.
    """

    content: bytes | None = None
    sha256: bytes | None = None

    @classmethod
    def from_columns(cls, content: str | None, sha256: str | None) -> Self:
        """Convert the stored form, which is hexadecimal."""
        return cls(*(bytes.fromhex(it) if it else None for it in (content, sha256)))


def load_files(
    writer: Writer, evidence: LogDirectory, known: Mapping[str, FileDigests], *, hashes: bool
) -> None:
    """Write a row for every entry. A file is read only if its digests are not in ``known``."""
    contents = {
        entry.path: known[entry.path]
        if entry.path in known
        else _digest_file(writer, evidence, entry, hashes)
        for entry in evidence.entries
        if entry.type == "file"
    }
    writer.insert("files", _file_rows(evidence, contents))


def _file_rows(evidence: LogDirectory, contents: Mapping[str, FileDigests]) -> Iterator[Row]:
    no_digests = FileDigests()
    # For an unpacked file, these would describe the unpacking.
    has_identity = not evidence.location.is_copy
    for entry in evidence.entries:
        content = contents.get(entry.path, no_digests)
        yield dict(
            file_id=entry.path,
            path=entry.path,
            kind=entry.kind.value,
            **{"class": file_class(entry.kind).value},
            type=entry.type,
            topic=entry.topic,
            partition=entry.partition,
            base_offset=entry.base,
            # The segment size in the name of a compaction marker.
            marker_bytes=entry.number,
            size=entry.size,
            modified_at=timestamps.from_unix_ns(entry.mtime_ns),
            mtime_ns=entry.mtime_ns,
            changed_at=timestamps.from_unix_ns(entry.ctime_ns) if has_identity else None,
            ctime_ns=entry.ctime_ns if has_identity else None,
            mode=entry.mode,
            device=entry.dev if has_identity else None,
            inode=entry.ino if has_identity else None,
            content=content.content and content.content.hex(),
            sha256=content.sha256 and content.sha256.hex(),
            changed=False,
        )


def _digest_file(writer: Writer, evidence: LogDirectory, entry: Entry, hashes: bool) -> FileDigests:
    """Read a file and return its digests. If later reads need them, store those of its blocks."""
    needs_digest = file_class(entry.kind) in _HASHED_CLASSES
    if not (needs_digest or hashes):
        return FileDigests()
    blocks = read_blocks(evidence, entry, whole=hashes)
    if blocks is None:
        return FileDigests()
    # Before a query reads from a file, it checks that the file is unchanged: by these block
    # digests, or else by the inode. Files unpacked from an archive (``is_copy``) have no stored
    # inode, so they need digests. The transaction journal always gets them, so that its
    # payloads can be read from a copy of the directory, like those in the logs.
    if hashes or evidence.location.is_copy or entry.path == JOURNAL:
        writer.insert("_file_blocks", blocks.rows(entry.path))
    return FileDigests(blocks.content if needs_digest else None, blocks.file_digest)


def change_stamp(entry: Entry) -> tuple[object, ...]:
    """The values that show whether a file has changed.

    The modification time alone is not enough, because programs can set it.
    """
    return (entry.type, entry.dev, entry.ino, entry.size, entry.mtime_ns, entry.ctime_ns)
