"""Find the evidence (a log directory, one topic, or JSON reports) in a directory.

``sources`` calls this for a directory on disk or in an unpacked archive. A directory on disk is
used as it is, because a broker would do the same. In an archive, the directories above the log
directory only show where somebody ran ``tar``, so they are skipped.

A ``place`` is the directory to examine; its ``location`` has the ``path`` to read and the ``name``
to show. ``detected`` says what the directory looks like. Its kind is ``above`` if log directories
are below it, and ``mistake`` explains why it is not a log directory. *Reports* are saved JSON
output of ``cursus-storage``.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.console.display import safe_text
from cursus.evidence import detect
from cursus.evidence.fs.files import entries_at, names_in, open_file
from cursus.evidence.fs.location import Location
from cursus.findings import FormatError
from cursus.formats import record
from cursus.formats.segment import later_records, older_records
from inspect_db.failure import Failure
from inspect_db.sources.file_types import ARCHIVES, file_type
from inspect_db.sources.source import Candidate, Source

#: The number of segments that are read to find the name of their topic.
_SAMPLES: Final = 16
_MAX_LISTED: Final = 10


def find_source(place: Candidate) -> Source | Candidate:
    """Return the evidence in a directory, or a deeper place to search. Raises :class:`Failure`."""
    if place.archive is None:
        detected = detect.recognise(place.location.path)
    else:
        detected = _recognise_in_archive(place)
        if inner := _descend(place, detected):
            return inner
    if detected.kind == "topic":
        location = replace(place.location, topic=_topic_name(place.location, detected))
        within = detected.log_dirs[0] if detected.log_dirs else None
        return Source("topic", location, place.archive, None, str(detected.mistake), within)
    if detected.kind == "other" and (files := _list_reports(place, names_in(place.location.path))):
        _warn_of_unread(place, files)
        return source_from_reports(files, place.archive, place.location)
    if detected.mistake is not None:
        raise Failure(detected.mistake)
    return Source("directory", place.location, place.archive)


def has_log_directory(place: Candidate) -> bool:
    """Is there a log directory in or around this directory of an archive?"""
    return bool(_recognise_in_archive(place).log_dirs)


def _recognise_in_archive(place: Candidate) -> detect.Folder:
    return detect.recognise_tree(
        place.location.name, lambda name: _list_entries(_locate(place, name))
    )


def source_from_reports(
    files: Sequence[Location], archive: str | None, common: Location | None = None
) -> Source:
    """Decode reports into a source. Several files are named after their ``common`` directory."""
    from inspect_db.sources.reports import read_reports

    reports = read_reports(files)
    if common is None and len(files) > 1:
        name = os.path.commonpath([item.name for item in files])
        common = Location(name, name)
    return Source("reports", common or files[0], archive, reports)


def _descend(place: Candidate, detected: detect.Folder) -> Candidate | None:
    """Return the one place below a directory of an archive that has the evidence, if any."""
    if detected.kind == "empty":  # on disk, this is the volume of a new broker
        raise Failure(f"{detected.path} contains no log directory: it has no files")
    if detected.kind == "above" and len(detected.log_dirs) == 1:
        if not detected.searched_all:
            raise Failure(
                f"{detected.path} has too many folders to search them all. If you mean the log "
                f"directory {detected.log_dirs[0]}, name it"
            )
        return _locate(place, detected.log_dirs[0])
    members = place.unpacked.folders if place.unpacked else ()
    if detected.kind == "log_directory" and place.location.path not in members:
        # `tar -c orders` packs a topic directory, and not a log directory without a manifest.
        entries = _list_entries(place)
        folders = [name for name in entries if entries[name]]
        root_files = {layout.MANIFEST, layout.MANIFEST_TEMP, layout.JOURNAL, layout.LOG_DIR_LOCK}
        if len(folders) == 1 and root_files.isdisjoint(entries):
            return place.below(folders[0])
    return _find_reports_or_archive(place) if detected.kind == "other" else None


def _find_reports_or_archive(place: Candidate) -> Candidate | None:
    """Find the one nested archive or set of reports below ``place``. Several are an error."""
    archives, reports = [], []
    for path, folders, names in os.walk(place.location.path):
        folders.sort()
        here = place.below(os.path.relpath(path, place.location.path))
        for name in sorted(names):
            with suppress(OSError):
                if file_type(os.path.join(path, name)) in ARCHIVES and _is_named_as_archive(name):
                    archives.append(here.below(name))
        if _list_reports(here, names):
            reports.append(here)
    candidates = [*archives, *reports]
    if reports and reports[0] == place and len(candidates) == 1:
        return None
    if len(candidates) > 1:
        names = [item.location.name for item in candidates]
        if place in reports:  # its own name would lead here again
            names[candidates.index(place)] = _list_reports(place, names_in(place.location.path))[
                0
            ].name
        more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
        raise Failure(
            f"{place.location.name} contains no log directory, but several archives or sets of "
            f"reports. Name one of these: {', '.join(names[:_MAX_LISTED])}{more}"
        )
    return candidates[0] if candidates else None


def _is_named_as_archive(name: str) -> bool:
    """Does the name suggest an archive, and not a compressed log file or an office document?"""
    return ".tar" in name or name.lower().endswith((".tgz", ".txz", ".tzst", ".tbz2", ".zip"))


def _list_reports(place: Candidate, names: Sequence[str]) -> list[Location]:
    from inspect_db.sources.reports import is_report

    files = (place.below(name).location for name in sorted(names))
    return [item for item in files if is_report(item)]


def _warn_of_unread(place: Candidate, read: Sequence[Location]) -> None:
    """Warn of unread files that may be reports, because the result would silently lack them."""
    import logging

    from inspect_db.sources.reports import explain_unread

    for name in sorted(names_in(place.location.path)):
        file = place.below(name).location
        if file in read or layout.is_litter(name, directory=False):
            continue
        if doubt := explain_unread(file):
            logging.getLogger("inspect_db.sources.folders").warning(
                "note: not read: %s", safe_text(doubt)
            )


def _locate(place: Candidate, name: str) -> Candidate:
    """Return the place below ``place`` that has the displayed path ``name``."""
    return place.below(os.path.relpath(name, place.location.name))


def _list_entries(place: Candidate) -> dict[str, bool]:
    return entries_at(place.location.path) if os.path.isdir(place.location.path) else {}


def _topic_name(location: Location, detected: detect.Folder) -> str:
    """Return the name of a topic, from its records if the directory may have been renamed."""
    directory_name = os.path.basename(location.name)
    if not detected.log_dirs:
        logs = [name for name in names_in(location.path) if layout.is_log_name(name)]
        recorded = {_first_topic(os.path.join(location.path, name)) for name in logs[:_SAMPLES]}
        topics = [name for name in recorded if layout.is_topic_name(name)]
        if len(topics) == 1:
            return topics[0]
    return directory_name if layout.is_topic_name(directory_name) else "unknown"


def _first_topic(path: str) -> str:
    """Return the topic of the first record of a segment, or an empty string."""
    try:
        with open_file(path) as file:
            length = int.from_bytes(file.pread(4, 0), "big")
            data = file.pread(min(length, record.MAX_RECORD_BYTES), 4)
        # Try the formats of older releases first. The result is (layout, record), or ``None``.
        older = older_records.decode_alone(data)
        return os.fsdecode((older[1] if older else later_records.decode(data)).topic)
    except (OSError, FormatError):
        return ""
