"""The arguments of ``inspect-db recover``, with checks of their paths and of the free space.

The command builds a request, and ``run`` carries it out.

A recovery writes the readable records of ``source`` into a new directory. ``fill_from`` lists the
backups that may supply lost records.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cursus import layout
from cursus.console.terminal import format_size
from cursus.evidence.copies import Copy
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery.expectations import Expectations
from cursus.host.room import DiskSpace
from cursus.layout import FileClass
from cursus.replay.interfaces import Entry
from cursus.replay.survey import guard
from cursus.settings.table import DEFAULTS
from inspect_db import sources
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.failure import Failure
from inspect_db.recovery.private_broker import INHERITED_SETTINGS
from inspect_db.salvage.backups.choice import choose_copies


@dataclass(frozen=True, slots=True)
class RecoveryRequest:
    """The arguments, with absolute paths.

    ``paths`` has the new directory and the output paths next to it. ``settings`` are from the
    file ``config``, and ``expected`` is from the file ``expect``.
    """

    source: str
    paths: RecoveryPaths
    fill_from: Sequence[str] = ()
    config: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    expect: str | None = None
    expected: Expectations | None = None
    #: The topics that nobody has deleted since the backups, according to the operator.
    same_topics: Sequence[str] = ()
    #: Commit the exact consumer offsets of a translation. A rebuild always keeps them.
    commits_offsets: bool = True
    #: The caller installs the new directory at once, so it needs no checksum list and no steps.
    is_installed_at_once: bool = False
    #: The user has turned off the configured backups, so a printed command must do that too.
    no_backups: bool = False

    @property
    def broker_settings(self) -> dict[str, Any]:
        """The settings that shape the new directory, and those of the private broker."""
        return {key: self.settings.get(key, getattr(DEFAULTS, key)) for key in INHERITED_SETTINGS}

    def _list_copies(self) -> Iterator[Copy]:
        for path in self.fill_from:
            choice = choose_copies(path, self.source)
            yield from (*choice.first, *choice.reserve)

    def require_separate_paths(self) -> None:
        """Raise :class:`Failure` if an output path overlaps the source or a backup."""
        for input_path in (self.source, *(it.path for it in self._list_copies())):
            input_root = Path(sources.find_enclosing_archive(input_path) or input_path).resolve()
            for path in (*self.paths.outputs, self.paths.staging_dir):
                require_outside(path, str(input_root))
                if is_inside(input_root, path):
                    raise Failure(f"{input_path} is inside {path}; choose another name with -o")

    def compute_digest(self) -> str:
        """Hash everything that the result depends on, so a rerun can recognise its own result.

        Only the names, sizes and times of files are used.
        """
        options = self.broker_settings, self.expected, self.commits_offsets
        hasher = hashlib.sha256(ascii(options).encode())
        for topic in sorted(set(self.same_topics)):
            hasher.update(ascii(topic).encode())
        copies = list(self._list_copies())
        # A nightly backup never changes, and a live copy only follows the source.
        hasher.update(ascii([it.path for it in copies if it.series]).encode())
        for input_path in (self.source, *(it.path for it in copies if not it.series)):
            hasher.update(ascii(os.path.realpath(input_path)).encode())
            for facts in _list_file_states(input_path):
                hasher.update(ascii(facts).encode())
        return hasher.hexdigest()

    def require_free_space(self, size: int, *, runs_broker: bool = True) -> None:
        """Raise :class:`Failure` unless ``size`` bytes fit, besides what a broker keeps free."""
        parent = os.path.dirname(self.paths.new_dir)
        disk = DiskSpace.measure(parent)
        reserve = disk.reserve(self.broker_settings) if runs_broker else 0
        if disk.has_space_for(size + reserve):
            return
        need = f"the recovery needs about {format_size(size, 'MiB')}"
        if runs_broker:
            need += (
                f", and it runs a broker there, which keeps {format_size(reserve, 'MiB')} free "
                "(storage_min_free_bytes and storage_min_free_percent)"
            )
        option = "--archive" if self.is_installed_at_once else "-o"
        raise Failure(
            f"{parent} has {format_size(disk.free, 'MiB')} free, but {need}. Free some space, or "
            f"choose another disk with {option}"
        )


def require_outside(path: str, input_dir: str) -> None:
    """Raise :class:`Failure` if ``path`` is in the directory ``input_dir``."""
    if is_inside(path, input_dir):
        raise Failure(f"nothing may be written in {input_dir}; choose a path outside it with -o")


def _list_file_states(input_path: str) -> Iterator[tuple[str, int, int, int]]:
    """The name, size and times of an archive, or of each file of a directory."""
    if (archive := sources.find_enclosing_archive(input_path)) is None:
        with sources.open_source(input_path) as source:
            if (archive := source.archive) is None:
                yield from (
                    (it.path, it.size, it.mtime_ns, it.ctime_ns) for it in _list_files(source)
                )
    if archive is not None:
        status = os.stat(archive)
        yield archive, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _list_files(source: sources.Source) -> list[Entry]:
    """List the source's files, except the locks, which even a failed start creates."""
    try:
        with LogDirectory.at(source.require_files()) as evidence:
            # Refuse a directory that ``cursus replace`` has only half replaced. The salvage checks
            # this too, but a rerun that finds its earlier output never gets that far.
            if finding := guard.find_interrupted_replace(evidence):
                raise Failure(f"{source.name}: {guard.format_refusal(finding)}")
            files = (entry for entry in evidence.entries if entry.type != "directory")
            return [it for it in files if layout.file_class(it.kind) is not FileClass.LOCK]
    except LogDirectoryError as error:
        raise Failure.of(error) from None
