"""Measure the response times of the browser pages for a large database.

The database is built from a small captured log directory. Then 10 million records, 10,000
partitions, 50,000 groups, and many transactions, aggregates, findings and operations are added as
generated rows, which is faster than a build. A tenth of the groups read the topic with the records.
Its segments have no files, so only the pages of the captured topics show payloads. The response
time is measured until the last byte has arrived. The client and the server run in the same
process.
"""

import asyncio
import sqlite3
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.harness import Benchmark, Figures, Goal, Scale
from inspect_db import fixtures, load
from inspect_db.datasette.server import instance
from inspect_db.schema import read_sql_script

ROOT: Final = Path(__file__).resolve().parent.parent
FIXTURE: Final = "shop-killed"
GOAL_MS: Final = 300.0
WHOLE_TOPIC_GOAL_MS: Final = 500.0
ALL_EVENTS_GOAL_MS: Final = 1000.0
RECORDS: Final = 10_000_000
QUICK_RECORDS: Final = 200_000
SEGMENT_RECORDS: Final = 10_000
PARTITIONS: Final = 16
#: Number of other topics. Each has 8 partitions.
TOPICS: Final = 1_250
GROUPS: Final = 50_000
REVISIONS: Final = 4
FRAMES: Final = 200_000
FINDINGS: Final = 10_000
OPERATIONS: Final = 20_000
#: Number of revisions of the largest group in a database with ``RECORDS`` records.
LONG_LIFE: Final = 500_000

_GENERATED: Final = """
insert into topics (topic, declared, state, declared_partitions, partitions_on_disk, segments)
values ('big', 1, 'live', :partitions, :partitions, :segments);

insert into files (file_id, path, kind, class, type, topic, partition, base_offset, size,
                   mtime_ns, ctime_ns, mode, device, inode, changed)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :segments)
select 1000000 + n,
       printf('big/partition_%d_segment_%020d.log', n % :partitions, n / :partitions * :each),
       'segment_log', 'authoritative', 'file', 'big', n % :partitions,
       n / :partitions * :each, :each * 200, 0, 0, 420, 1, 1000000 + n, 0
from n;

insert into topics (topic, declared, state, declared_partitions, partitions_on_disk, segments)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :topics)
select printf('small-%04d', n), 1, 'live', 8, 8, 8 from n;

insert into files (file_id, path, kind, class, type, topic, partition, base_offset, size,
                   mtime_ns, ctime_ns, mode, device, inode, changed)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < 8 * :topics)
select 2000000 + n, printf('small-%04d/partition_%d_segment_%020d.log', n / 8, n % 8, 0),
       'segment_log', 'authoritative', 'file', printf('small-%04d', n / 8), n % 8, 0, 200 + n,
       0, 0, 420, 1, 2000000 + n, 0
from n;

insert into files (file_id, path, kind, class, type, topic, size, mtime_ns, ctime_ns, mode, device,
                   inode, changed)
with sizes (file_id, size) as (
    values (999997, 100 * (1000 + :long)), (999998, 100 * :groups), (999999, 8000000 + :groups)
)
select file_id, 'commits-' || file_id, 'segment_log', 'authoritative', 'file',
       '__consumer_offsets', size, 0, 0, 420, 1, file_id, 0
from sizes;

update files set size = 1000000 + 300 * :frames where path = '__transaction_state.journal';

insert into segments (file_id, topic, partition, base_offset, state, active, compacted, size,
                      first_offset, last_offset, records, record_bytes, reachable_records,
                      reachable_bytes, ends, end_position, seam, previous_last, payload_bytes,
                      largest_record, keyed_records, transactional_records, control_records)
select file_id, topic, partition, base_offset, 'live', 0, 0, size, base_offset,
       base_offset + :each - 1, :each, size, :each, size, 'clean', size,
       case when base_offset > 0 then 'contiguous' else 'first' end,
       case when base_offset > 0 then base_offset - 1 end, size / 2, 200, :each, 0, 0
from files where file_id >= 1000000;

insert into partitions (topic, partition, base_offset, log_start, log_end, next_offset,
                        hwm_checkpoint, hwm_effective, live_segments, deleted_segments,
                        live_records, unreachable_records, missing_offsets, damaged_offsets,
                        readable)
select topic, partition, 0, 0, sum(records), sum(records), sum(records), sum(records), count(*), 0,
       sum(records), 0, 0, 0, 1
from segments where file_id >= 1000000 group by topic, partition;

insert into _record_rows (file_id, position, length, header_id, record_offset, key, payload_bytes)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :each)
select f.file_id, n * 200, 200, 1, f.base_offset + n, printf('key-%07d', n), 100
from files as f cross join n where f.topic = 'big';

insert into _record_runs (file_id, first_position, last_position, first_offset, last_offset,
                          records, second, checksum)
select file_id, position, position + 24 * 200, record_offset, record_offset + 24, 25,
       strftime('%s', '2026-01-01') + record_offset / 25, 1
from _record_rows where file_id >= 1000000 and record_offset % 25 = 0;

insert into consumer_groups (group_name, state, disputed, topic, partition_count, epoch, next_epoch)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :groups)
select printf('group-%06d', n), 'live', 0,
       iif(n % 10, printf('small-%04d', n % :topics), 'big'), iif(n % 10, 8, :partitions), 1, 2
from n;

insert into committed_offsets (group_name, topic, partition, committed_offset, epoch, revision,
                               disputed, place, unread, unreachable, log_start, log_end)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :partitions)
select group_name, topic, n, 100, 1, 1, 0, 'in_log', 900, 0, 0, 1000
from consumer_groups cross join n where group_name glob 'group-*' and n < partition_count;

insert into lifecycle_records (group_name, epoch, type, topic, partition_count, written_at, state,
                               disposition, content, file_id, position)
select group_name, 1, 'group_registration', topic, partition_count,
       '2026-01-01T00:00:00.000000000Z', 'live', 'lifecycle_current', 0, 999999,
       8000000 + row_number() over ()
from consumer_groups where group_name glob 'group-*';

insert into snapshots (group_name, topic, epoch, revision, committed_at, state, disposition,
                       disputed, content, file_id, position)
with recursive n (n) as (select 1 union all select n + 1 from n where n < :revisions)
select group_name, 'big', 1, n, '2026-01-01T00:00:00.000000000Z', 'live', 'snapshot_superseded',
       0, 0, 999998, (row_number() over ()) * 100
from consumer_groups cross join n where topic = 'big';

insert into _consumer_records (file_id, position, history_id, revision, committed_at, base,
                               last_revision, moves)
with recursive n (n) as (select 1000 union all select n + 1 from n where n + 1 < 1000 + :long)
select 999997, n * 100, history_id, n,
       strftime('%Y-%m-%dT%H:%M:%S.000000000Z', 1767225600 + n, 'unixepoch'),
       iif(n % 1000, n / 1000 * 100000, null), iif(n % 1000, null, n + 999),
       iif(n % 1000, cast(printf('%03d', n % 1000) as blob), null)
from _histories cross join n where group_name = 'group-000000';

insert into group_lives (group_name, epoch, topic, state, began, commits)
select group_name, 1, topic, 'current', written_at,
       :revisions + :long * (group_name = 'group-000000')
from lifecycle_records where file_id = 999999;

insert into lifecycle_records (group_name, epoch, type, topic, partition_count, written_at, state,
                               disposition, content, file_id, position)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :groups / 50)
select printf('ended-%06d', n), 2, 'group_tombstone', 'big', 0,
       strftime('%Y-%m-%dT%H:%M:%S.000000000Z', 1760000000 + n / 10 * 60, 'unixepoch'), 'live',
       'lifecycle_current', 0, 999999, n
from n;

insert into group_lives (group_name, epoch, state, ended, commits)
select group_name, 1, 'over', written_at, 0 from lifecycle_records where group_name glob 'ended-*';

insert into snapshot_offsets (file_id, position, partition, committed_offset)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < 4)
select file_id, position, n, 100
from _consumer_records cross join n where file_id in (999997, 999998) and base is null;

update _base_offsets set committed_offset = position / 100, first_digit = 1, digits = 3
where file_id = 999997;

update committed_offsets set committed_offset = 999 + :long, revision = 999 + :long
where group_name = 'group-000000' and partition < 4;

update partitions set base_offset = :each where topic = 'big';

insert into journal_frames (file_id, position, length, version, kind, transactional_id,
                            producer_epoch, revision, state, updated_at, after_damage,
                            initialisation)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :frames)
select file_id, 1000000 + n * 300, 300, 1, 'snapshot', printf('txn-%05d', n / 10), 0, n % 10,
       'committed', '2026-01-01T00:00:00.000000000Z', 0, 0
from files cross join n where path = '__transaction_state.journal';

insert into transactions (transactional_id, producer, producer_epoch, revision, state, ready,
                          expired, changed_at, after_damage, staged_records, staged_offsets,
                          position)
select transactional_id, 'p', 0, 9, state, 0, 0, updated_at, 0, 1, 0, position
from journal_frames where position >= 1000000 and revision = 9;

insert into aggregates (topic, partition, key, version)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :frames)
select 'big', 3, printf('key-%07d', n), 1 from n;

insert into findings (code, severity, effect, step, path, file_id, position, length, message,
                      action, detail)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :findings)
select c.code, 'warning', 'ignores', 1 + n.n % 5,
       'big', 1000000 + n.n % :segments, n.n, 1, 'a finding that was made up', 'nothing', '{}'
from n
join (select code, row_number() over () - 1 as k from finding_codes limit 20) as c
    on c.k = n.n % 20;

insert into operations (file_id, position, at, kind, actor, topic, description, new_values, details)
with recursive n (n) as (select 0 union all select n + 1 from n where n + 1 < :operations)
select 999996, 100000 + n, strftime('%Y-%m-%dT%H:%M:%S.000000000Z', 1767225600 + n, 'unixepoch'),
       iif(n % 2, 'topic_deleted', 'topic_created'), 'ada', printf('test-%05d', n / 2), 'Made up.',
       iif(n % 2, null, '{"partitions":8}'), iif(n % 2, '{"groups":{"group-000040":1}}', null)
from n;

insert into operations (file_id, position, at, kind, description, source)
values (999996, 0, '2025-12-01T00:00:00.000000000Z', 'rebuild', 'Made up.', '/rebuilt');

insert into operations (file_id, position, at, kind, topic, group_name, description, old_values,
                        new_values)
select 999996, row_number() over (), '2025-12-01T00:00:00.000000000Z', 'group_moved', topic,
       group_name, 'Made up.', '{"0":200}', '{"0":100}'
from consumer_groups where topic = 'big';
"""


def make(folder: Path, records: int) -> tuple[Path, Path]:
    """Create the database. Return its path and the path of the log directory."""
    fixture = fixtures.load(ROOT / "fixtures" / FIXTURE)
    log_dir = fixtures.materialise(fixture, folder)
    index = folder / "index.db"
    load.build(str(log_dir), str(index), load.BuildOptions(fixture.as_of))
    connection = sqlite3.connect(index)
    connection.execute("pragma synchronous = off")
    connection.execute("pragma journal_mode = memory")
    names = {
        "segments": records // SEGMENT_RECORDS,
        "each": SEGMENT_RECORDS,
        "partitions": PARTITIONS,
        "groups": records * GROUPS // RECORDS,
        "topics": records * TOPICS // RECORDS,
        "frames": records * FRAMES // RECORDS,
        "revisions": REVISIONS,
        "long": records * LONG_LIFE // RECORDS,
        "findings": records * FINDINGS // RECORDS,
        "operations": records * OPERATIONS // RECORDS,
    }
    for statement in _GENERATED.split(";\n"):
        if statement.strip():
            used = {name: value for name, value in names.items() if f":{name}" in statement}
            connection.execute(statement, used)
    connection.executescript(read_sql_script("load", "totals.sql"))
    connection.executescript(read_sql_script("load", "stalls.sql"))
    connection.executescript("pragma analysis_limit = 1000; analyze; pragma journal_mode = delete")
    connection.close()
    return index, log_dir


_HOME: Final = "/-/cursus/index"
#: The measured pages, in order. ``small`` and ``middle`` are the IDs of two segments.
PAGES: Final = {
    "verdict": "",
    "overview_json": "overview.json",
    "verdict_json": "verdict.json",
    "findings": "findings",
    "findings_of_code": "findings/hwm_checkpoint_behind_log",
    "finding": "finding/3",
    "inventory": "inventory",
    "directory": "directory/big",
    "inventory_json": "inventory.json",
    "consumer_records_json": "consumer-records.json",
    "orphans_json": "orphans.json",
    "topics": "topics?sort=-lag",
    "topic": "topic/big",
    "topic_chart_of_partition": "topic/big?partition=3",
    "topic_chart_of_day": "topic/big?since=2026-01-03&until=2026-01-03",
    "topic_records_newest": "topic/big/records?order=newest",
    "topic_records": "topic/big/records",
    "topic_records_of_hour": "topic/big/records?since=2026-01-01T00:01&until=2026-01-01T01:00",
    "topic_records_later": "topic/big/records?file={middle}&position=1000000",
    "topic_records_with_payloads": "topic/orders/records",
    "partition": "topic/big/3",
    "groups": "groups",
    "groups_last_page": "groups?sort=-activity&page=1000",
    "groups_filtered": "groups?q=small-001",
    "group": "group/group-000040",
    "group_long_life": "group/group-000000",
    "group_of_nobody": "group/gruop-000040",
    "records_with_payloads": "topic/orders/1/records?order=newest",
    "records_from_offset": "topic/big/3/records?offset=123456",
    "records_of_absent_key": "topic/big/3/records?key=nothing",
    "record_of_evidence": "record/{small}/0",
    "record_in_the_middle": "record/{middle}/1000000",
    "transactions": "transactions",
    "transaction": "transaction/checkout-01",
    "aggregates": "topic/big/aggregates",
    "aggregate": "topic/big/3/aggregate/key-0000007",
    "timeline": "timeline",
    "timeline_of_group": "timeline?who=group-000040&files=on",
    "timeline_unfolded": "timeline?fold=off",
    "timeline_oldest": "timeline?order=oldest",
    "timeline_of_day": "timeline?since=2026-01-03&until=2026-01-03",
    "timeline_of_long_life": "timeline?who=group-000000&fold=off",
    "timeline_of_deletions": "timeline?kind=deletion",
    "timeline_of_operations": "timeline?kind=operation",
    "restore": "restore/2025-12-01T00~3A00~3A00~2E000000000Z",
    "search": "search?q=key-0000007",
    "queries": "queries",
    "place": "at/nowhere",
    "datasette_records": "/index/records",
    "datasette_segment": "/index/records?file_id={middle}",
    "datasette_stalled_partitions": "/index/query-stalled_partitions",
    "datasette_files": "/index/files",
}
#: This page reads all records, because keys and payloads have no index.
SCANS: Final = {"search"}
#: These pages read the times of all events, which have no index either.
ALL_EVENTS: Final = {
    "timeline",
    *(f"timeline_{it}" for it in ("unfolded", "oldest", "of_day", "of_long_life")),
}
#: These pages draw all groups of a topic, or summarise all its records.
WHOLE_TOPIC: Final = {"topic", *(name for name in PAGES if name.startswith("topic_"))}
#: These pages return the HTTP status 404.
ABSENT: Final = {"group_of_nobody", "place"}


def pages(index: Path) -> Iterator[tuple[str, str]]:
    """The name and address of each measured page."""
    connection = sqlite3.connect(index)
    (small,) = connection.execute(
        "select file_id from segments where file_id < 1000000 and records > 10"
    ).fetchone()
    (middle,) = connection.execute(
        "select file_id from segments where topic = 'big' and partition = 3 "
        "order by base_offset desc limit 1"
    ).fetchone()
    connection.close()
    for name, path in PAGES.items():
        address = path.format(small=small, middle=middle)
        yield name, address if address.startswith("/") else f"{_HOME}/{address}"


def measure(scale: Scale) -> Figures:
    """Measure the median response time of each page in milliseconds, and its CPU time."""
    records = QUICK_RECORDS if scale.quick else RECORDS
    with scale.place() as folder:
        index, log_dir = make(folder, records)
        figures = {"records": float(records), "index_mib": index.stat().st_size / (1 << 20)}
        return figures | asyncio.run(_measure(index, log_dir, 3 * scale.runs))


async def _measure(index: Path, log_dir: Path, runs: int) -> Figures:
    datasette = instance(str(index), str(log_dir))
    await datasette.invoke_startup()
    found = {}
    for name, path in pages(index):
        spent, used = [], []
        for _ in range(runs):
            begin, cpu = time.perf_counter(), time.process_time()
            response = await datasette.client.get(path)
            spent.append((time.perf_counter() - begin) * 1000)
            used.append((time.process_time() - cpu) * 1000)
            assert response.status_code == (404 if name in ABSENT else 200), (path, response.text)
        found[f"{name}_ms"] = statistics.median(spent)
        found[f"first_{name}_ms"] = spent[0]  # it also computes what the server then caches
        found[f"cpu_{name}_ms"] = statistics.median(used)
    return found


def benchmarks() -> list[Benchmark]:
    """The benchmark of this module. It has no goals for Datasette's pages, nor for full scans."""
    own = (name for name in PAGES if not name.startswith("datasette") and name not in SCANS)
    slower = dict.fromkeys(ALL_EVENTS, ALL_EVENTS_GOAL_MS)
    slower |= dict.fromkeys(WHOLE_TOPIC, WHOLE_TOPIC_GOAL_MS)
    goals = [Goal(f"{name}_ms", at_most=slower.get(name, GOAL_MS)) for name in own]
    return [Benchmark("pages", measure, goals)]
