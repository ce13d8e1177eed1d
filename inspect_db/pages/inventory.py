"""The JSON documents for the inventory: topics with their segments, and the files of a topic."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import msgspec

from cursus.formats.json import canonical as canonical_json
from inspect_db.db.record_reader import Rows
from inspect_db.pages import (
    FINDING,
    LINES,
    Object,
    findings_where,
    first,
    if_known,
    lacks_manifest,
    objects,
    total,
)
from inspect_db.pages.pagination import Choice, Listing
from inspect_db.pages.topics import TOPICS, TORN_TAIL
from inspect_db.schema.coverage import coverage_of
from inspect_db.values import SqlName, from_name, name, number

#: Maximum number of topics on a page, of their partitions, and of the segments of each partition.
_TOPICS: Final = 20
_PARTITIONS: Final = 8
_SEGMENTS: Final = 4
#: Maximum number of findings with one code on the page of a directory.
_PLACES: Final = 3
#: The errors and warnings about the directory ``?1``, or about paths that begin with ``?2``.
_IN_DIRECTORY: Final = (
    "f.severity <> 'info' and (f.path = ?1 or substr(cast(f.path as blob), 1, length(?2)) = ?2)"
)

#: The inventory lists every record of a copied folder, so it can be too large to read on a page.
#: ``typeof`` does not read it.
HAS_INVENTORY: Final = "typeof(inventory) <> 'null' as has_inventory"
#: Directories that do not match the manifest. ``t`` is the table ``topics``.
_STRAY: Final = "t.declared = 0 and t.segments > 0 or t.missing_partitions > 0"
#: A declared topic has no row, and so comes first.
_URGENCY: Final = (
    "(select case when only_here then 1 when answer in ('keep', 'unknown') then 2 else 3 end "
    "from orphan_contents as o where o.topic = t.topic)"
)
_FILES: Final = Listing(
    "f.file_id, f.path, f.kind, f.type, f.size, iif(f.mtime_ns > 0, f.modified_at, null) "
    "as modified_at, f.partition",
    "files as f",
    searched="f.path",
    key="f.path",
    sorts={"path": "f.path", "-size": "f.size", "-modified": "f.modified_at"},
    where="f.type <> 'directory' and (f.topic = ?1 or substr(cast(f.path as blob), 1, "
    "length(?2)) = ?2)",
)


def inventory(rows: Rows, choice: Choice) -> Object:
    """A page of topics, each with its first partitions and their newest segments."""
    listing = replace(TOPICS, size=_TOPICS).read(rows, choice)
    for topic in listing["items"]:
        topic |= _parts(rows, name(topic["topic"]))
    return {
        **listing,
        **strays(rows),
        **(first(rows, _REPORTS) or {}),
    }


_REPORTS: Final = (
    f"select {HAS_INVENTORY}, inventory_error, "
    "exists (select 1 from topics where declared) as has_manifest, "
    "(select max(bytes) from _topic_totals) as largest from build"
)


def _parts(rows: Rows, topic: SqlName) -> Object:
    parts = objects(
        rows,
        "select partition, log_start, log_end, live_records, live_segments + deleted_segments "
        "as segments_total, damaged_offsets, missing_offsets, unreachable_records, "
        f"{TORN_TAIL} as torn_tail, "
        "data_records, unreachable_data_records, (select coalesce(sum(size), 0) from segments as s "
        "where (s.topic, s.partition) = (p.topic, p.partition)) as bytes "
        f"from partitions as p where topic = ? order by partition limit {_PARTITIONS}",
        (topic,),
    )
    for part in parts:
        part["segments"] = objects(
            rows,
            "select file_id, base_offset, state, active, compacted, size, first_offset, "
            "last_offset, records, records - reachable_records as unreachable_records, ends, seam, "
            "control_records from segments where topic = ? and partition = ? "
            f"order by base_offset desc limit {_SEGMENTS}",
            (topic, number(part["partition"])),
        )[::-1]
    count = total(rows, "select count(*) from partitions where topic = ?", (topic,))
    return {"parts": parts, "parts_total": count}


def strays(rows: Rows, limit: int = LINES) -> Object:
    """The orphaned directories, and the declared topics that lack partitions.

    Folders that may be deleted come last, so that a short list hides none that must be kept.
    """
    stray = "false" if lacks_manifest(rows) else _STRAY
    source = f"from topics as t join _topic_totals as s using (topic) where {stray}"

    def ordered(*by: str) -> list[Object]:
        return objects(
            rows,
            "select t.topic, t.declared, t.declared_partitions, t.partitions_on_disk, "
            f"t.missing_partitions, t.segments, s.bytes {source} "
            f"order by {', '.join((*by, 's.bytes desc', 't.topic'))} limit {limit}",
        )

    found = if_known(lambda: ordered(_URGENCY)) or ordered()
    for item in found:
        item["contents"] = orphan_contents(rows, name(item["topic"]))
    return {"strays": found, "strays_total": total(rows, f"select count(*) {source}")}


def orphan_contents(rows: Rows, topic: SqlName) -> Object | None:
    """The row of ``orphan_contents``, if the topic is an orphan and the evidence had its files."""
    sql = "select * from orphan_contents where topic = ?"
    return next(iter(if_known(lambda: objects(rows, sql, (topic,))) or ()), None)


def directory(rows: Rows, topic: SqlName, choice: Choice) -> Object | None:
    """What the directory of a topic holds or lacks, or ``None`` if the topic is unknown."""
    found = first(
        rows,
        "select topic, declared, state, declared_partitions, partitions_on_disk, "
        "missing_partitions, segments, lifecycle_epoch, marker_epoch, bytes, "
        "(select coalesce(sum(records), 0) from segments where topic = ?1) as records, "
        "(select coalesce(sum(records - reachable_records), 0) from segments where topic = ?1) "
        "as unreachable_records, "
        "(select coalesce(sum(records - coalesce(control_records, 0)), 0) from segments "
        "where topic = ?1) as data_records, "
        "(select coalesce(sum(coalesce(unreachable_data_records, unreachable_records)), 0) "
        "from partitions where topic = ?1) as unreachable_data_records, "
        "last_activity from topics join _topic_totals using (topic) where topic = ?1",
        (topic,),
    )
    if found is None:
        return None
    inside = _inside(topic)
    readers = "select group_name from consumer_groups where topic = ? order by 1 limit ?"
    return {
        **found,
        **_FILES.read(rows, choice, (topic, inside)),
        "only_segments": (known := coverage_of(rows)) is not None and "damage" not in known.tables,
        "contents": orphan_contents(rows, topic),
        "missing": _missing(rows, topic) if found["missing_partitions"] else [],
        "groups": if_known(lambda: objects(rows, readers, (topic, LINES))),
        **findings_where(rows, _IN_DIRECTORY, (topic, inside)),
    }


def _inside(topic: SqlName) -> bytes:
    return from_name(topic).encode("utf-8", "surrogateescape") + b"/"


def findings_by_code(rows: Rows, topic: SqlName) -> list[Object]:
    """For each code, the number of findings in a directory and the first few of them."""
    found = objects(
        rows,
        f"select {FINDING}, n.total from (select finding_id, count(*) over (partition by code) "
        "as total, row_number() over (partition by code order by finding_id) as n "
        f"from findings as f where {_IN_DIRECTORY}) as n join findings as f using (finding_id) "
        f"where n.n <= {_PLACES} order by f.severity, f.finding_id",
        (topic, _inside(topic)),
    )
    codes: dict[str, list[Object]] = {}
    for item in found:
        codes.setdefault(item["code"], []).append(item)
    return [items[0] | {"places": items} for items in codes.values()]


def _missing(rows: Rows, topic: SqlName) -> list[int]:
    """The first declared partitions that have no live segment."""
    found = rows.execute(
        "with recursive n (n) as (select 0 union all select n + 1 from n "
        "where n + 1 < (select declared_partitions from topics where topic = ?1)) "
        "select n from n where not exists (select 1 from partitions "
        f"where topic = ?1 and partition = n and live_segments) limit {LINES}",
        (topic,),
    )
    return [partition for (partition,) in found.fetchall()]


# -- the reports of cursus-storage ------------------------------------------------------------


class _Named(msgspec.Struct):
    name: str


class _Report(msgspec.Struct):
    """The output of ``manifest inspect``. The other two reports are parts of it."""

    manifest_present: bool
    manifest_topics: list[str] = []
    topics: list[msgspec.Raw] = []
    consumer_metadata_records: list[msgspec.Raw] | None = None
    problems: list[msgspec.Raw] = []

    def written(self, **members: Any) -> bytes:
        return canonical_json.pretty(
            members | ({"problems": self.problems} if self.problems else {})
        )


def consumer_report(inventory: bytes) -> bytes:
    """The output of ``consumer-metadata inspect``, from that of ``manifest inspect``."""
    report = msgspec.json.decode(inventory, type=_Report)
    return report.written(records=report.consumer_metadata_records or [])


def orphan_report(inventory: bytes) -> bytes | None:
    """The output of ``orphan inspect``, or ``None`` if there is no manifest."""
    report = msgspec.json.decode(inventory, type=_Report)
    if not report.manifest_present:
        return None
    declared = set(report.manifest_topics)
    named = msgspec.json.Decoder(_Named).decode
    return report.written(topics=[it for it in report.topics if named(it).name not in declared])
