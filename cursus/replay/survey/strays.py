"""Find signs of data that a broker would ignore at startup.

``topics`` calls these checks. They report partitions of undeclared topics whose logs have vanished,
and logs in subdirectories that no broker reads.

``evidence`` gives read-only access to the log directory. A *finding* is a reported problem or fact,
and its ``effect`` says what a broker does about it at startup. A topic is *undeclared* if the
manifest does not list it.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding, FormatError, Lost, finding
from cursus.formats.metadata import checkpoints
from cursus.formats.segment import offset_index
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.survey.manifest import ManifestReplay
from cursus.replay.survey.partition_files import PartitionListing

#: Maximum number of directories with logs that are reported.
_MAX_DIRECTORIES: Final = 100
#: The first entries of an index are enough to show that its log had records.
_INDEX_BYTES: Final = 1 << 16


def report_vanished_log(
    evidence: Evidence,
    manifest: ManifestReplay,
    topic: str,
    partition: int,
    files: PartitionListing,
) -> Iterator[Finding]:
    """Report a partition of an undeclared topic whose logs are gone, although it had records.

    A crash during the deletion of a topic leaves the same files. But it also leaves a manifest, so
    without one the loss is certain.
    """
    if files.logs:
        return
    hwm_path = layout.topic_file(topic, layout.hwm_file_name(partition))
    # The file that shows how far the log reached: the high watermark, or else the last index.
    source, log_end = hwm_path, 0
    with suppress(UnreadableError, FormatError):
        log_end = checkpoints.decode_any_hwm(evidence.read(hwm_path, checkpoints.MAX_NUMBER_BYTES))
    if not log_end and files.indexes:
        base = max(files.indexes)
        source, log_end = files.indexes[base].path, base
        with suppress(UnreadableError):
            data = evidence.read(source, _INDEX_BYTES)[:_INDEX_BYTES]
            log_end = max(offset_index.decode_valid_prefix(data).offsets, default=base - 1) + 1
    if log_end:
        # An index omits most records, so only the high watermark gives the exact range.
        is_loss_known = not manifest.present and source == hwm_path
        yield finding(
            "partition_log_missing",
            topic,
            message=f'partition {partition} of topic "{topic}" has no log, but {source} shows that '
            f"it had reached offset {log_end}{'' if source == hwm_path else ' or a higher one'}",
            effect="ignores" if manifest.present else None,
            lost=Lost(first_offset=0, last_offset=log_end - 1) if is_loss_known else None,
            topic=topic,
            partition=partition,
        )


def report_nested_logs(evidence: Evidence, manifest: ManifestReplay) -> Iterator[Finding]:
    """Report topic logs that lie too deep, as after a start on the parent of a log directory.

    A broker reads only ``TOPIC/SEGMENT``. For ``data/orders/SEGMENT``, this reports ``data`` as a
    log directory. If ``data`` is a declared topic, it reports ``data/orders`` as a misplaced topic.
    """
    declared = manifest.by_name.keys()
    has_topics = bool(declared - {layout.INTERNAL_TOPIC})
    descriptions: dict[str, str] = {}
    for entry in evidence.entries:
        if entry.kind is not FileKind.UNKNOWN or not _is_nested_log(entry):
            continue
        *parents, topic, _ = entry.path.split("/")
        # Volume snapshots beside real topics are normal, but logs in lost+found are not.
        is_ignorable = (
            layout.is_ignored_name(parents[0], directory=True) and parents[0] != "lost+found"
        )
        if topic == layout.INTERNAL_TOPIC or (is_ignorable and has_topics):
            continue
        directory = "/".join(parents)
        if layout.is_topic_name(topic) and directory not in declared:
            descriptions[directory] = "is a log directory"
        else:
            descriptions[f"{directory}/{topic}"] = "holds the logs of a topic"
    for directory, description in islice(descriptions.items(), _MAX_DIRECTORIES):
        text = (
            f"the directory {directory}/ {description}, but a broker that starts here does not "
            "read it"
        )
        yield finding("nested_log_directory", directory, message=text)
    if omitted := list(descriptions)[_MAX_DIRECTORIES:]:
        text = (
            f"only {_MAX_DIRECTORIES:,} of {len(descriptions):,} directories with logs that a "
            "broker does not read are listed; this is the next one"
        )
        yield finding("check_limit_reached", omitted[0], message=text)


def _is_nested_log(entry: Entry) -> bool:
    """Is this a file named like a segment, at least two directories deep?"""
    if entry.type != "file" or entry.path.count("/") < 2:
        return False
    name = entry.path.rpartition("/")[2]
    kind = layout.classify(("topic", name), directory=False).kind
    return kind is FileKind.SEGMENT_LOG or layout.parse_numbered_segment(name) is not None
