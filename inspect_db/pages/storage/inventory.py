"""Create the JSON documents for the inventory page, and for the directory of one topic.

The inventory page lists what is on disk: topics, their partitions, and their segments. It also
compares this with the manifest, the file in which a broker declares its topics. A topic that does
not match is a *stray*: either a directory that is not declared (an *orphan*), or a declared topic
with missing partitions.

The page also offers three JSON *reports* for download. They are what ``cursus-storage``, the
command-line tool for a broker's files, would print. The database stores only the manifest report
(in the column ``build.inventory``). The last section derives the other two from it.

A *partial* database was built from less than a whole log directory, for example from saved reports.
There, ``read_if_available`` returns ``None`` for a query that reads a missing table.
"""

from dataclasses import replace
from typing import Any, Final

import msgspec

from cursus.formats.json import canonical as canonical_json
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import (
    FINDING_COLUMNS,
    LIST_LIMIT,
    JsonObject,
    fetch_all,
    fetch_int,
    fetch_list,
    fetch_one,
    is_built_from_reports,
    is_manifest_missing,
    list_findings_where,
    put_problems_first,
    read_if_available,
)
from inspect_db.pages.pagination import Listing, ListOptions
from inspect_db.pages.storage.problems import (
    PARTITION_HAS_ERRORS,
    PARTITION_PROBLEM,
    SEGMENT_HAS_ERRORS,
    SEGMENT_PROBLEM,
    TORN_TAIL,
)
from inspect_db.pages.storage.topics import (
    LAST_ACTIVITY,
    TOPICS,
    list_missing_partitions,
    read_directory_epoch,
)
from inspect_db.pages.typed_rows import fetch_rows, to_json_rows
from inspect_db.values import SqlName, from_name, to_sql_name, to_sql_number

#: Maximum number of topics on a page, of their partitions, and of the segments of each partition.
_MAX_TOPICS: Final = 20
_MAX_PARTITIONS: Final = 8
_MAX_SEGMENTS: Final = 4
#: Maximum number of findings with one code on the page of a directory.
_MAX_LOCATIONS: Final = 3
#: The errors and warnings about the directory ``?1``, or about paths that begin with ``?2``.
_IN_DIRECTORY: Final = (
    "f.severity <> 'info' and (f.path = ?1 or substr(cast(f.path as blob), 1, length(?2)) = ?2)"
)

#: Is the manifest report stored? It can be too large to read for a page, and ``typeof`` does not
#: read it.
HAS_MANIFEST_REPORT: Final = "typeof(inventory) <> 'null' as has_inventory"
#: Directories that do not match the manifest. ``t`` is the table ``topics``.
_STRAY: Final = "t.declared = 0 and t.segments > 0 or t.missing_partitions > 0"
#: Sorts orphans by how important it is to keep them. A declared topic gets null, and comes first.
#: ``only_here`` counts the orphan's records that no live log has. ``answer`` says whether the
#: directory is safe to delete.
_KEEP_PRIORITY: Final = (
    "(select case when only_here then 1 when answer in ('keep', 'unknown') then 2 else 3 end "
    "from orphan_contents as o where o.topic = t.topic)"
)
#: The files of the topic ``?1``, whose directory has the path prefix ``?2``.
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


class Segment(msgspec.Struct):
    """A segment file.

    ``ends`` says how the file ends (such as ``clean`` or ``torn``), and ``seam`` how its offsets
    follow those of the previous segment (such as ``contiguous`` or ``gap``). An *unreachable*
    record is intact, but follows damage at which a broker stops reading.
    """

    file_id: int
    base_offset: int
    state: str
    active: int
    compacted: int | None
    size: int
    first_offset: int | None
    last_offset: int | None
    records: int
    unreachable_records: int
    ends: str | None
    seam: str | None
    control_records: int | None
    has_errors: int


class Partition(msgspec.Struct):
    """A partition with some of its ``segments``: those with problems, and then the newest.

    ``data_records`` excludes transaction markers. ``torn_tail`` is 1 if the only damage is an
    unfinished last record.
    """

    partition: int
    log_start: int
    log_end: int | None
    live_records: int
    segments_total: int
    damaged_offsets: int | None
    missing_offsets: int | None
    unreachable_records: int | None
    torn_tail: int | None
    data_records: int | None
    unreachable_data_records: int | None
    bytes: int
    readable: int | None
    has_errors: int
    problem: int
    segments: list[Segment] = []
    segments_with_problems: int = 0


class _TopicTotals(msgspec.Struct):
    """What the manifest says about a topic, and the sums of its directory.

    ``lifecycle_epoch`` counts the truncations of the topic according to the manifest, and
    ``marker_epoch`` according to the epoch file in its directory.
    """

    topic: str
    state: str
    declared: int | None
    declared_partitions: int | None
    partitions_on_disk: int
    missing_partitions: int | None
    undeclared_partitions: int | None
    segments: int
    lifecycle_epoch: int | None
    marker_epoch: int | None
    bytes: int
    records: int
    data_records: int
    last_activity: str | None


class Topic(_TopicTotals):
    """A row of ``TOPICS``, with some partitions (``parts``) and the first ``missing`` ones."""

    cleanup_policy: str | None
    groups: int
    lag: int | None
    damaged: int
    has_errors: int
    torn_tail: int
    parts: list[Partition] = []
    parts_total: int = 0
    parts_with_problems: int = 0
    missing: list[int] = []
    directory_epoch: int | None = None


class Stray(msgspec.Struct):
    """A topic that does not match the manifest. ``contents`` is its row of ``orphan_contents``."""

    topic: str
    declared: int
    declared_partitions: int | None
    partitions_on_disk: int
    missing_partitions: int | None
    segments: int
    bytes: int
    contents: JsonObject | None = None


class Directory(_TopicTotals):
    """A topic's directory. ``only_segments`` is set for reports, which list no other files."""

    unreachable_records: int
    unreachable_data_records: int
    only_segments: bool = False
    contents: JsonObject | None = None
    missing: list[int] = []
    directory_epoch: int | None = None


def list_inventory(
    connection: SqlConnection, options: ListOptions, *, may_list_files: bool = True
) -> JsonObject:
    """A page of topics, each with some partitions and segments. Those with problems come first.

    ``outgrown`` lists the topics with undeclared partitions, which can be on any page.
    """
    listing = replace(TOPICS, size=_MAX_TOPICS).read(connection, options)
    topics = [Topic(**row) for row in listing["items"]]
    for topic in topics:
        name = to_sql_name(topic.topic)
        topic.parts_total, topic.parts_with_problems = connection.execute(
            f"select count(*), count(*) filter (where {PARTITION_PROBLEM}) "
            "from partitions as p where topic = ?",
            (name,),
        ).fetchone()
        topic.parts = _list_partitions(connection, name, topic.parts_total)
        topic.directory_epoch = read_directory_epoch(
            connection, name, may_list_files=may_list_files
        )
        if topic.missing_partitions:
            topic.missing = list_missing_partitions(connection, name)[:_MAX_PARTITIONS]
    return {
        **listing,
        "items": msgspec.to_builtins(topics),
        **list_strays(connection),
        **fetch_list(connection, "outgrown", _OUTGROWN),
        **(fetch_one(connection, _AVAILABLE_REPORTS) or {}),
    }


_OUTGROWN: Final = (
    "select topic, declared_partitions, undeclared_partitions from topics "
    "where declared and undeclared_partitions > 0 order by topic"
)
#: Which reports of ``cursus-storage`` the page can offer, and the size of the largest topic.
_AVAILABLE_REPORTS: Final = (
    f"select {HAS_MANIFEST_REPORT}, inventory_error, "
    "exists (select 1 from topics where declared) as has_manifest, "
    "(select max(bytes) from _topic_totals) as largest from build"
)


def _list_partitions(connection: SqlConnection, topic: SqlName, count: int) -> list[Partition]:
    """List some of the ``count`` partitions of a topic, each with some of its segments."""
    first = put_problems_first("problem", count, _MAX_PARTITIONS)
    partitions = fetch_rows(
        connection,
        Partition,
        f"(select *, live_segments + deleted_segments as segments_total, {TORN_TAIL} as torn_tail, "
        f"{PARTITION_HAS_ERRORS} as has_errors, {PARTITION_PROBLEM} as problem, "
        "(select coalesce(sum(size), 0) from segments as s "
        "where (s.topic, s.partition) = (p.topic, p.partition)) as bytes from partitions as p) "
        f"where topic = ? order by {first}partition limit {_MAX_PARTITIONS}",
        (topic,),
    )
    for partition in partitions:
        key = topic, to_sql_number(partition.partition)
        # The search for errors reads all findings, and a healthy partition has none.
        has_errors, problem = (SEGMENT_HAS_ERRORS, SEGMENT_PROBLEM) if partition.problem else (0, 0)
        source = (
            "(select *, records - reachable_records as unreachable_records, "
            f"{has_errors} as has_errors, {problem} as problem from segments as s) "
            "where topic = ? and partition = ?"
        )
        chosen = f"{source} order by problem desc, base_offset desc limit {_MAX_SEGMENTS}"
        segments = fetch_rows(connection, Segment, chosen, key)
        partition.segments = sorted(segments, key=lambda item: item.base_offset)
        if partition.problem:
            sql = f"select count(*) from {source} and problem"
            partition.segments_with_problems = fetch_int(connection, sql, key)
    return partitions


def list_strays(connection: SqlConnection, limit: int = LIST_LIMIT) -> JsonObject:
    """List the orphaned directories, and the declared topics with missing partitions.

    Directories that may be deleted come last, so that a short list hides none that must be kept.
    """
    # Without a manifest, every directory would look like an orphan.
    condition = "false" if is_manifest_missing(connection) else _STRAY
    source = f"topics as t join _topic_totals as s using (topic) where {condition}"

    def fetch_ordered(*by: str) -> list[Stray]:
        order = ", ".join((*by, "s.bytes desc", "t.topic"))
        return fetch_rows(connection, Stray, f"{source} order by {order} limit {limit}")

    # A partial database can lack ``orphan_contents``. Then sort by size only.
    topics = read_if_available(lambda: fetch_ordered(_KEEP_PRIORITY)) or fetch_ordered()
    for item in topics:
        item.contents = orphan_contents(connection, to_sql_name(item.topic))
    return {
        "strays": to_json_rows(topics),
        "strays_total": fetch_int(connection, f"select count(*) from {source}"),
    }


def orphan_contents(connection: SqlConnection, topic: SqlName) -> JsonObject | None:
    """Return what an orphaned directory contains, and whether it is safe to delete.

    The result is ``None`` if the topic is no orphan, or if the build could not read its files.
    """
    sql = "select * from orphan_contents where topic = ?"
    return next(iter(read_if_available(lambda: fetch_all(connection, sql, (topic,))) or ()), None)


def describe_directory(
    connection: SqlConnection, topic: SqlName, options: ListOptions
) -> JsonObject | None:
    """Describe the files and missing partitions of a topic. Return ``None`` if it is unknown."""
    rows = fetch_rows(
        connection,
        Directory,
        "(select topics.*, bytes, "
        "(select coalesce(sum(records), 0) from segments where topic = ?1) as records, "
        "(select coalesce(sum(records - reachable_records), 0) from segments where topic = ?1) "
        "as unreachable_records, "
        "(select coalesce(sum(records - coalesce(control_records, 0)), 0) from segments "
        "where topic = ?1) as data_records, "
        "(select coalesce(sum(coalesce(unreachable_data_records, unreachable_records)), 0) "
        "from partitions where topic = ?1) as unreachable_data_records, "
        f"{LAST_ACTIVITY} as last_activity "
        "from topics join _topic_totals using (topic) where topic = ?1)",
        (topic,),
    )
    if not rows:
        return None
    directory = rows[0]
    directory.only_segments = is_built_from_reports(connection)
    directory.contents = orphan_contents(connection, topic)
    directory.directory_epoch = read_directory_epoch(connection, topic)
    if directory.missing_partitions:
        directory.missing = list_missing_partitions(connection, topic)
    prefix = _path_prefix(topic)
    groups_sql = "select group_name from consumer_groups where topic = ? order by 1"
    return {
        **msgspec.structs.asdict(directory),
        **_FILES.read(connection, options, (topic, prefix)),
        **fetch_list(connection, "groups", groups_sql, (topic,)),
        **list_findings_where(connection, _IN_DIRECTORY, (topic, prefix)),
    }


def _path_prefix(topic: SqlName) -> bytes:
    return from_name(topic).encode("utf-8", "surrogateescape") + b"/"


def findings_by_code(connection: SqlConnection, topic: SqlName) -> list[JsonObject]:
    """For each code, the number of findings in a directory, and the first few as ``places``."""
    findings = fetch_all(
        connection,
        f"select {FINDING_COLUMNS}, n.total from (select finding_id, "
        "count(*) over (partition by code) as total, "
        "row_number() over (partition by code order by finding_id) as n "
        f"from findings as f where {_IN_DIRECTORY}) as n join findings as f using (finding_id) "
        f"where n.n <= {_MAX_LOCATIONS} order by f.severity, f.finding_id",
        (topic, _path_prefix(topic)),
    )
    codes: dict[str, list[JsonObject]] = {}
    for item in findings:
        codes.setdefault(item["code"], []).append(item)
    return [items[0] | {"places": items} for items in codes.values()]


# -- the reports of cursus-storage ------------------------------------------------------------


class _NamedTopic(msgspec.Struct):
    name: str


class _ManifestReport(msgspec.Struct):
    """The output of ``cursus-storage manifest inspect``.

    ``manifest_topics`` are the declared topics, and ``topics`` those on disk.
    """

    manifest_present: bool
    manifest_topics: list[str] = []
    topics: list[msgspec.Raw] = []
    consumer_metadata_records: list[msgspec.Raw] | None = None
    problems: list[msgspec.Raw] = []

    def encode(self, **fields: Any) -> bytes:
        """Encode a report that has these fields and the problems."""
        return canonical_json.encode_pretty(
            fields | ({"problems": self.problems} if self.problems else {})
        )


def derive_consumer_report(manifest_report: bytes) -> bytes:
    """Keep only the consumer records, as ``cursus-storage consumer-metadata inspect`` does."""
    report = msgspec.json.decode(manifest_report, type=_ManifestReport)
    return report.encode(records=report.consumer_metadata_records or [])


def derive_orphan_report(manifest_report: bytes) -> bytes | None:
    """Keep only the undeclared topics, as ``cursus-storage orphan inspect`` does.

    Return ``None`` if there is no manifest.
    """
    report = msgspec.json.decode(manifest_report, type=_ManifestReport)
    if not report.manifest_present:
        return None
    declared = set(report.manifest_topics)
    decode_name = msgspec.json.Decoder(_NamedTopic).decode
    return report.encode(
        topics=[topic for topic in report.topics if decode_name(topic).name not in declared]
    )
