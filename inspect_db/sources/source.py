"""The values that describe the user's input: a recognised source, and a path still to examine.

``sources`` follows a path as a :class:`Candidate` through directories and archives, until it finds
something to inspect. Commands receive the result as a :class:`Source`.
"""

import os
from dataclasses import dataclass, replace
from typing import Final, Literal

from cursus.evidence.fs.location import Location
from inspect_db.failure import Failure
lazy from inspect_db.sources.extract import Unpacked
lazy from inspect_db.sources.reports import Reports

#: Zeros are the end mark of tar, so zeros in place of its last few files look like padding.
PLAIN_TAR: Final = (
    "a plain tar archive has no checksum, so it cannot prove that it is whole. Files may be "
    "missing or changed. Compare its sha256sum with the sender's before you delete anything"
)


@dataclass(frozen=True, slots=True)
class Source:
    """An input whose kind is known, and the location at which a command can read it.

    ``archive`` is the user's archive or regression case, if the evidence was unpacked from one,
    and ``reports`` the content of JSON reports. For the directory of one topic,
    ``topic_only_error`` is the message of commands that need a whole log directory, and
    ``enclosing_log_dir`` is the one around it, if any.
    ``is_uncompressed_tar`` means that the warning about an archive without a checksum applies.
    """

    kind: Literal["directory", "incremental", "topic", "reports", "database"]
    location: Location
    archive: str | None = None
    reports: Reports | None = None
    topic_only_error: str = ""
    enclosing_log_dir: str | None = None
    is_uncompressed_tar: bool = False

    @property
    def name(self) -> str:
        """The absolute path for messages and databases. It can lead into an archive."""
        return self.location.name

    @property
    def is_case(self) -> bool:
        """Was the evidence unpacked from the directory of a regression case?"""
        return self.archive is not None and os.path.isdir(self.archive)

    @property
    def has_files(self) -> bool:
        """Does the input have files of a broker, from which records can be read?"""
        return self.kind not in {"reports", "database"}

    def require_whole_directory(self) -> Location:
        """Return the location of a log directory, and raise :class:`Failure` for other input.

        An incremental archive passes, because the result of its check says what it omits.
        """
        if self.kind == "topic":
            hint = (
                ""
                if self.enclosing_log_dir
                else ". findings, build and salvage also read one topic"
            )
            raise Failure(self.topic_only_error + hint)
        return self.require_files()

    def require_files(self) -> Location:
        """Return the location of a log directory or a topic directory. Raises :class:`Failure`."""
        if self.kind == "database":
            raise Failure(f"{self.name} is a database. Name a log directory or an archive of one")
        if self.kind == "reports":
            raise Failure(
                f"{self.name} is not a log directory: JSON reports contain no records. Name a log "
                "directory or an archive of one, or load the reports with `inspect-db build`"
            )
        return self.location


@dataclass(frozen=True, slots=True)
class Candidate:
    """A file or directory that has not been recognised yet.

    ``depth`` counts the archives around it. ``archive`` names the outermost one, and ``unpacked``
    describes the innermost.
    """

    location: Location
    archive: str | None = None
    unpacked: Unpacked | None = None
    depth: int = 0
    is_uncompressed_tar: bool = False

    def join(self, path: str) -> Candidate:
        """Return the candidate at the relative ``path``."""
        real_path = os.path.join(self.location.path, path)
        if self.archive is not None:
            real_path = os.path.realpath(real_path)  # no link leads out of an unpacked archive
        name = os.path.normpath(os.path.join(self.location.name, path))
        return replace(self, location=Location(os.path.normpath(real_path), name))
