"""Find the evidence, that is, the input to inspect, in a directory on disk or in an archive.

``detect`` classifies the directory, and :func:`find_source` acts on its kind::

    log_directory   use it
    topic           use it as the directory of a single topic
    above           log directories are further down; in an archive, descend if there is only one
    other           look for JSON reports of ``cursus-storage``, or for an archive in the archive
    empty           on disk, the directory of a new broker; in an archive, an error

If nothing is found, the error is ``detected.wrong_path_message``, which says why this is no log
directory.

A directory on disk is used as it is, because a broker would do the same. In an archive, the
directories above the log directory only show where somebody ran ``tar``, so they are skipped. There
a location has two paths: the unpacked ``path`` to read, and the ``name`` to show, such as
``logs.tar.gz/var/lib/cursus``.

A ``Candidate`` is a path that still has to be examined, and a ``Source`` is the result. The caller
repeats :func:`find_source` for as long as it gets another candidate.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final
lazy import logging

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.console.display import safe_text
from cursus.evidence import detect
from cursus.evidence.fs.files import entries_at, names_in, open_file
from cursus.evidence.fs.location import Location
from cursus.formats import record
from cursus.formats.segment import later_records, older_records
from inspect_db.failure import Failure
from inspect_db.sources.file_types import ARCHIVES, detect_file_type
from inspect_db.sources.source import Candidate, Source
lazy from inspect_db.sources.reports import explain_unread, is_report, read_reports

#: The number of segments that are read to find the name of their topic.
_SAMPLES: Final = 16
_MAX_LISTED: Final = 10


def find_source(directory: Candidate) -> Source | Candidate:
    """Return the evidence in a directory, or a deeper path to search. Raises :class:`Failure`."""
    if directory.archive is None:
        detected = detect.recognise(directory.location.path)
    else:
        detected = _recognise_in_archive(directory)
        if inner := _descend(directory, detected):
            return inner
    if detected.kind == "topic":
        location = replace(directory.location, topic=_find_topic_name(directory.location, detected))
        enclosing_log_dir = detected.log_dirs[0] if detected.log_dirs else None
        return Source(
            "topic",
            location,
            directory.archive,
            # Commands that need a whole log directory fail with this message.
            topic_only_error=str(detected.wrong_path_message),
            enclosing_log_dir=enclosing_log_dir,
        )
    if detected.kind == "other" and (
        files := _list_reports(directory, names_in(directory.location.path))
    ):
        _warn_of_unread(directory, files)
        return source_from_reports(files, directory.archive, directory.location)
    if detected.wrong_path_message is not None:
        raise Failure(detected.wrong_path_message)
    return Source("directory", directory.location, directory.archive)


def has_log_directory(directory: Candidate) -> bool:
    """Is there a log directory in or around this directory of an archive?"""
    return bool(_recognise_in_archive(directory).log_dirs)


def _recognise_in_archive(directory: Candidate) -> detect.Folder:
    return detect.recognise_tree(
        directory.location.name, lambda name: _list_entries(_locate(directory, name))
    )


def source_from_reports(
    files: Sequence[Location], archive: str | None, common: Location | None = None
) -> Source:
    """Decode reports into a source. Several files are named after their ``common`` directory."""
    reports = read_reports(files)
    if common is None and len(files) > 1:
        name = os.path.commonpath([item.name for item in files])
        common = Location(name, name)
    return Source("reports", common or files[0], archive, reports)


def _descend(directory: Candidate, detected: detect.Folder) -> Candidate | None:
    """Return the one path below a directory of an archive that has the evidence, if any."""
    if detected.kind == "empty":  # on disk, this is the volume of a new broker
        raise Failure(f"{detected.path} contains no log directory: it has no files")
    if detected.kind == "above" and len(detected.log_dirs) == 1:
        if not detected.searched_all:
            raise Failure(
                f"{detected.path} has too many subdirectories to search them all. If you mean the "
                f"log directory {detected.log_dirs[0]}, name it"
            )
        return _locate(directory, detected.log_dirs[0])
    # Is this directory itself an entry of the archive, or only the parent of some?
    has_own_member = (
        directory.unpacked is not None and directory.location.path in directory.unpacked.folders
    )
    if detected.kind == "log_directory" and not has_own_member:
        # After `tar -c orders`, the root of the archive looks like a log directory with one topic
        # and no manifest. But the archive has no entry for that root: only the topic was packed.
        entries = _list_entries(directory)
        folders = [name for name, is_directory in entries.items() if is_directory]
        root_files = {layout.MANIFEST, layout.MANIFEST_TEMP, layout.JOURNAL, layout.LOG_DIR_LOCK}
        if len(folders) == 1 and root_files.isdisjoint(entries):
            return directory.join(folders[0])
    return _find_reports_or_archive(directory) if detected.kind == "other" else None


def _find_reports_or_archive(directory: Candidate) -> Candidate | None:
    """Find the one nested archive or set of reports below ``directory``. Several are an error."""
    archives, reports = [], []
    for path, folders, names in os.walk(directory.location.path):
        folders.sort()
        here = directory.join(os.path.relpath(path, directory.location.path))
        for name in sorted(names):
            with suppress(OSError):
                if detect_file_type(os.path.join(path, name)) in ARCHIVES and _is_named_as_archive(
                    name
                ):
                    archives.append(here.join(name))
        if _list_reports(here, names):
            reports.append(here)
    candidates = [*archives, *reports]
    if reports == [directory] and not archives:
        return None  # the only reports are in this directory, so there is no need to descend
    if len(candidates) > 1:
        names = [item.location.name for item in candidates]
        # The user has already named this directory, so suggest one of its files instead.
        if directory in reports:
            first_report = _list_reports(directory, names_in(directory.location.path))[0]
            names[candidates.index(directory)] = first_report.name
        more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
        raise Failure(
            f"{directory.location.name} contains no log directory, but several archives or sets of "
            f"reports. Name one of these: {', '.join(names[:_MAX_LISTED])}{more}"
        )
    return candidates[0] if candidates else None


def _is_named_as_archive(name: str) -> bool:
    """Does the name suggest an archive, and not a compressed log file or an office document?"""
    return ".tar" in name or name.lower().endswith((".tgz", ".txz", ".tzst", ".tbz2", ".zip"))


def _list_reports(directory: Candidate, names: Sequence[str]) -> list[Location]:
    files = (directory.join(name).location for name in sorted(names))
    return [item for item in files if is_report(item)]


def _warn_of_unread(directory: Candidate, read_files: Sequence[Location]) -> None:
    """Warn of unread files that may be reports, because the result would silently lack them."""
    for name in sorted(names_in(directory.location.path)):
        file = directory.join(name).location
        if file in read_files or layout.is_ignored_name(name, directory=False):
            continue
        if reason := explain_unread(file):
            logging.getLogger(__name__).warning("note: not read: %s", safe_text(reason))


def _locate(directory: Candidate, name: str) -> Candidate:
    """Return the path below ``directory`` that has the displayed path ``name``."""
    return directory.join(os.path.relpath(name, directory.location.name))


def _list_entries(directory: Candidate) -> dict[str, bool]:
    return entries_at(directory.location.path) if os.path.isdir(directory.location.path) else {}


def _find_topic_name(location: Location, detected: detect.Folder) -> str:
    """Return the name of the topic whose directory is at ``location``.

    Inside a log directory, this is the name of the directory. A copy elsewhere may have been
    renamed, so the topic in its records is preferred, if the sampled segments agree.
    """
    directory_name = os.path.basename(location.name)
    if not detected.log_dirs:
        logs = [name for name in names_in(location.path) if layout.is_log_name(name)]
        recorded = {
            _read_first_topic(os.path.join(location.path, name)) for name in logs[:_SAMPLES]
        }
        topics = [name for name in recorded if layout.is_topic_name(name)]
        if len(topics) == 1:
            return topics[0]
    return directory_name if layout.is_topic_name(directory_name) else "unknown"


def _read_first_topic(path: str) -> str:
    """Return the topic of the first record of a segment, or an empty string."""
    try:
        with open_file(path) as file:
            length = int.from_bytes(file.pread(4, 0), "big")
            data = file.pread(min(length, record.MAX_RECORD_BYTES), 4)
        if older := older_records.decode_for_any_partition(data):
            _layout, older_record = older
            return os.fsdecode(older_record.topic)
        return os.fsdecode(later_records.decode(data).topic)
    except OSError, FormatError:
        return ""
