"""Report the copies that a broker has made of files that another program deleted under it.

No start loads such a *rescued* file. But it has acknowledged data, so it is a sign of loss until
the operator puts it back or moves it away. The finding says whether it ``fits`` under its original
name, which the inspector then confirms with a second startup check.

A rescued log is *overtaken* if a broker has appended to its partition since. The new records may
repeat its transactions or its event versions, so it can only serve as a backup for a recovery.

Source: docs/spec/broker.md, section 9.4.
"""

from collections.abc import Iterator
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.layout import FileKind, RescuedName
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.survey.manifest import ManifestReplay

RESCUED: Final = "rescued_file"
UNFINISHED: Final = "rescue_unfinished"
OVERTAKEN: Final = "rescued_log_overtaken"
CODES: Final = frozenset({RESCUED, UNFINISHED, OVERTAKEN})
_CHUNK: Final = 1 << 20


def report_rescued_files(evidence: Evidence, manifest: ManifestReplay) -> Iterator[Finding]:
    """Yield a finding for each rescued file, and for each one that was not finished."""
    for entry in evidence.entries:
        if entry.kind is not FileKind.UNKNOWN or entry.type != "file":
            continue
        if (name := layout.parse_rescued_name(entry.path)) is None:
            continue
        original = name.original
        if not name.is_finished:
            text = f"another program has deleted {original}, and the broker has not saved it"
            yield finding(UNFINISHED, entry.path, message=text, original=original)
        elif starts_with(evidence, original, entry.path):
            text = f"{original} has all of its bytes"
            yield finding("rescued_file_spare", entry.path, message=text)
        else:
            obstacle = _find_obstacle(evidence, manifest, entry, name)
            text = "a broker saved this when another program had deleted or replaced the original"
            yield finding(
                RESCUED if obstacle or not _is_overtaken(evidence, original) else OVERTAKEN,
                entry.path,
                message=f"{text}, but {obstacle}" if obstacle else text,
                original=original,
                size=entry.size,
                fits=not obstacle,
            )


def _find_obstacle(
    evidence: Evidence, manifest: ManifestReplay, entry: Entry, name: RescuedName
) -> str | None:
    """Say why a rescued file must not get its original name, if that is so."""
    definition = manifest.by_name.get(entry.topic or "")
    if definition is not None and definition.lifecycle_epoch != name.epoch:
        return f"its topic is now in another life, with the epoch {definition.lifecycle_epoch}"
    if (present := evidence.get(name.original)) is None:
        return None
    if name.original == layout.JOURNAL:
        # Each start creates a journal. A topic may have been created again since then, and the old
        # journal would complete its commits there.
        manifest_file = evidence.get(layout.MANIFEST)
        if manifest_file is not None and entry.mtime_ns < manifest_file.mtime_ns:
            return "topics have changed since"
        # Compaction rewrites the journal, so an older version need not be a prefix.
        if present.mtime_ns <= entry.mtime_ns:
            return None
    if starts_with(evidence, entry.path, name.original):
        return None
    return f"{name.original} now has other contents"


def _is_overtaken(evidence: Evidence, original: str) -> bool:
    name = layout.classify(tuple(original.split("/")), directory=False)
    logs = (it for it in evidence.children(name.topic or "") if it.kind is FileKind.SEGMENT_LOG)
    return name.kind is FileKind.SEGMENT_LOG and any(
        log.partition == name.partition and log.path > original and log.size for log in logs
    )


def starts_with(evidence: Evidence, path: str, prefix_path: str) -> bool:
    """Does one file begin with all bytes of the other? False if either is missing or unreadable."""
    if evidence.get(path) is None or evidence.get(prefix_path) is None:
        return False
    try:
        with evidence.open(path) as whole, evidence.open(prefix_path) as part:
            return part.size <= whole.size and all(
                part.pread(_CHUNK, position)
                == whole.pread(min(_CHUNK, part.size - position), position)
                for position in range(0, part.size, _CHUNK)
            )
    except OSError:
        return False
