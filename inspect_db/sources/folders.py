"""Find the evidence in a folder on disk or in an unpacked archive.

A folder on disk is taken as it is, because a broker would take it so. In an archive, the folders
above the log directory only show where somebody ran ``tar``, so they are skipped.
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
from inspect_db.sources.source import Place, Source

#: The number of segments that are asked for the name of their topic.
_SAMPLES: Final = 16
_LISTED: Final = 10


def source_in(place: Place) -> Source | Place:
    """The evidence in a folder, or the place at which to continue. Raises :class:`Failure`."""
    if place.archive is None:
        found = detect.recognise(place.location.path)
    else:
        found = _recognised(place)
        if inner := _further_in(place, found):
            return inner
    if found.kind == "topic":
        location = replace(place.location, topic=_topic_name(place.location, found))
        within = found.log_dirs[0] if found.log_dirs else None
        return Source("topic", location, place.archive, None, str(found.mistake), within)
    if found.kind == "other" and (files := _reports_in(place, names_in(place.location.path))):
        _name_unread(place, files)
        return of_reports(files, place.archive, place.location)
    if found.mistake is not None:
        raise Failure(found.mistake)
    return Source("directory", place.location, place.archive)


def has_log_directory(place: Place) -> bool:
    """Is there a log directory in this folder of an archive, or around it?"""
    return bool(_recognised(place).log_dirs)


def _recognised(place: Place) -> detect.Folder:
    return detect.recognise_tree(place.location.name, lambda name: _list(_at(place, name)))


def of_reports(
    files: Sequence[Location], archive: str | None, common: Location | None = None
) -> Source:
    """Decode reports. Several files are named after their ``common`` folder."""
    from inspect_db.sources.reports import read_reports

    reports = read_reports(files)
    if common is None and len(files) > 1:
        name = os.path.commonpath([item.name for item in files])
        common = Location(name, name)
    return Source("reports", common or files[0], archive, reports)


def _further_in(place: Place, found: detect.Folder) -> Place | None:
    """The one place in a folder of an archive that holds the evidence."""
    if found.kind == "empty":  # on disk, this is the volume of a new broker
        raise Failure(f"{found.path} contains no log directory: it has no files")
    if found.kind == "above" and len(found.log_dirs) == 1:
        if not found.searched_all:
            raise Failure(
                f"{found.path} has too many folders to search them all. If you mean the log "
                f"directory {found.log_dirs[0]}, name it"
            )
        return _at(place, found.log_dirs[0])
    members = place.unpacked.folders if place.unpacked else ()
    if found.kind == "log_directory" and place.location.path not in members:
        # `tar -c orders` packs a topic folder, and not a log directory without a manifest.
        entries = _list(place)
        folders = [name for name in entries if entries[name]]
        own = {layout.MANIFEST, layout.MANIFEST_TEMP, layout.JOURNAL, layout.LOG_DIR_LOCK}
        if len(folders) == 1 and own.isdisjoint(entries):
            return place.below(folders[0])
    return _reports_or_archive(place) if found.kind == "other" else None


def _reports_or_archive(place: Place) -> Place | None:
    archives, reports = [], []
    for path, folders, names in os.walk(place.location.path):
        folders.sort()
        here = place.below(os.path.relpath(path, place.location.path))
        for name in sorted(names):
            with suppress(OSError):
                if file_type(os.path.join(path, name)) in ARCHIVES and _is_named_as_archive(name):
                    archives.append(here.below(name))
        if _reports_in(here, names):
            reports.append(here)
    found = [*archives, *reports]
    if reports and reports[0] == place and len(found) == 1:
        return None
    if len(found) > 1:
        names = [item.location.name for item in found]
        if place in reports:  # its own name would lead here again
            names[found.index(place)] = _reports_in(place, names_in(place.location.path))[0].name
        more = f" and {len(names) - _LISTED:,} more" if len(names) > _LISTED else ""
        raise Failure(
            f"{place.location.name} contains no log directory, but several archives or sets of "
            f"reports. Name one of these: {', '.join(names[:_LISTED])}{more}"
        )
    return found[0] if found else None


def _is_named_as_archive(name: str) -> bool:
    """Is this more than a compressed log file or an office document?"""
    return ".tar" in name or name.lower().endswith((".tgz", ".txz", ".tzst", ".tbz2", ".zip"))


def _reports_in(place: Place, names: Sequence[str]) -> list[Location]:
    from inspect_db.sources.reports import is_report

    files = (place.below(name).location for name in sorted(names))
    return [item for item in files if is_report(item)]


def _name_unread(place: Place, read: Sequence[Location]) -> None:
    """Warn of files that may be reports, because the answer would silently lack their content."""
    import logging

    from inspect_db.sources.reports import doubt_about

    for name in sorted(names_in(place.location.path)):
        file = place.below(name).location
        if file in read or layout.is_litter(name, directory=False):
            continue
        if doubt := doubt_about(file):
            logging.getLogger("inspect_db.sources.folders").warning(
                "note: not read: %s", safe_text(doubt)
            )


def _at(place: Place, name: str) -> Place:
    return place.below(os.path.relpath(name, place.location.name))


def _list(place: Place) -> dict[str, bool]:
    return entries_at(place.location.path) if os.path.isdir(place.location.path) else {}


def _topic_name(location: Location, found: detect.Folder) -> str:
    """The name of a topic. People rename a copy of its folder, but each record has the name."""
    own = os.path.basename(location.name)
    if not found.log_dirs:
        logs = [name for name in names_in(location.path) if layout.is_log_name(name)]
        named = {_first_topic(os.path.join(location.path, name)) for name in logs[:_SAMPLES]}
        topics = [name for name in named if layout.is_topic_name(name)]
        if len(topics) == 1:
            return topics[0]
    return own if layout.is_topic_name(own) else "unknown"


def _first_topic(path: str) -> str:
    try:
        with open_file(path) as file:
            length = int.from_bytes(file.pread(4, 0), "big")
            data = file.pread(min(length, record.MAX_RECORD_BYTES), 4)
        older = older_records.decode_alone(data)
        return os.fsdecode((older[1] if older else later_records.decode(data)).topic)
    except (OSError, FormatError):
        return ""
