"""The location of a log directory: where its files are read, and the name that messages use."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Archived:
    """What the metadata of an archive shows about the log directory in it.

    ``omitted`` has the paths that an incremental archive lists but does not contain.
    ``write_evidence`` quotes the times that suggest that a broker was writing during the copy, or
    is empty. With ``is_write_proven``, a stopped broker cannot explain those times.
    """

    omitted: tuple[str, ...] = ()
    write_evidence: str = ""
    is_write_proven: bool = False


@dataclass(frozen=True, slots=True)
class Location:
    """Files are read below ``path``. Messages and databases use ``name``. Both are absolute.

    The two differ for a log directory that was unpacked from an archive. If ``topic`` is set,
    ``path`` is the directory of this topic. It is read as a log directory that contains nothing
    else. They also differ for a live copy, where ``path`` is the pinned side and ``name`` the link.
    """

    path: str
    name: str
    topic: str | None = None
    archived: Archived | None = None
    is_live_copy: bool = False

    @property
    def is_copy(self) -> bool:
        """Are the files a temporary copy, whose inodes say nothing about their source?"""
        return self.path != self.name and not self.is_live_copy
