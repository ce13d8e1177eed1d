"""The database agrees with a ledger or a started broker, also after an accident."""

import shutil

import pytest
from support import database_help
from support.browse_help import Site

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record

LOG = "trips/partition_0_segment_00000000000000000000.log"


def rows(log_dir, sql, **options):
    inspect_db.build(log_dir, log_dir.parent / "a.db", **options)
    return database_help.rows(log_dir.parent / "a.db", sql)


@pytest.fixture(scope="module")
def trips(tmp_path_factory):
    """A log of events, and the key, version and end of each frame."""
    log_dir, ledger = tmp_path_factory.mktemp("trips") / "logs", []
    events = [(key, version) for version in range(1, 21) for key in (b"ann", b"bob")]
    with BlockingRuntime.start(str(log_dir)) as runtime:
        runtime.storage.create_topic("trips", {"partitions": 1, "event_sourcing": True})
        for key, version in [*events[:30], (b"once", 1), *events[30:]]:
            record = Record(key=key, payload=b"trip", aggregate_version=version)
            runtime.storage.append_event("trips", 0, record)
            ledger.append((key.decode(), version, (log_dir / LOG).stat().st_size))
    return log_dir, ledger


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "count", "cut"), [(0, 3, False), (10, 4, False), (29, 3, False), (36, 5, True)]
)
def test_destroyed_events_are_gaps_of_their_aggregates(trips, first, count, cut, tmp_path):
    log_dir, ledger = shutil.copytree(trips[0], tmp_path / "logs"), trips[1]
    start, end = ledger[first - 1][2] if first else 0, ledger[first + count - 1][2]
    with (log_dir / LOG).open("r+b") as log:
        log.seek(start)
        log.truncate(start) if cut else log.write(bytes(end - start))
    gaps = rows(log_dir, "select key, expected, found from aggregate_gaps", records="none")
    destroyed = {(key, version) for key, version, _ in ledger[first : first + count]}
    assert {(key, n) for key, low, high in gaps for n in range(low, high)} == destroyed
    site = Site({"a": tmp_path / "a.db"})
    keys = {key for key, _ in destroyed}
    assert site.page("/-/cursus/a/topic/trips/aggregates").count("versions missing") == len(keys)


@pytest.mark.parametrize("last_commit_lost", [False, True])
def test_a_group_whose_new_registration_is_lost_has_no_old_offset(last_commit_lost, tmp_path):
    log_dir = tmp_path / "logs"
    with BlockingRuntime.start(str(log_dir)) as runtime:
        storage = runtime.storage
        storage.create_topic("gps", {"partitions": 1})
        storage.publish("gps", 0, [Record(payload=b"x")] * 30)
        for life, offsets in enumerate(([8], [5, 20])):
            if life:
                storage.delete_group("heatmap")
            storage.register_group("heatmap", "gps", 1)
            for offset in offsets:
                storage.commit_offsets("heatmap", "gps", {0: offset})
    lost = [b'"group_tombstone"', b'"partition_count":1,"epoch":3']
    lost += [b'"offset":20'] * last_commit_lost
    for log in log_dir.glob("__consumer_offsets/*.log"):
        data, at, kept = log.read_bytes(), 0, b""
        while at < len(data):
            frame = data[at : (at := at + 4 + int.from_bytes(data[at : at + 4]))]
            kept += bytes(len(frame)) if any(text in frame for text in lost) else frame
        log.write_bytes(kept)
    inspect_db.build(log_dir, tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as database:
        answer = database.query("unread", group="heatmap")
    row = dict(zip(answer.columns, *answer.rows, strict=True))
    if last_commit_lost:
        assert "__consumer_offsets" in row["doubt"]
    else:
        assert (row["committed_offset"], row["unread"], row["doubt"]) == (20, 10, None)


@pytest.mark.slow
def test_the_pages_do_not_count_markers_as_records():
    path = database_help.database_of("shop-healthy")
    ((topic, data, everything),) = database_help.rows(
        path,
        "select topic, count(*) filter (where transaction_marker is null), count(*) from records "
        "where state = 'live' group by topic having count(transaction_marker) order by 1 limit 1",
    )
    site = Site({"a": path})
    for page in ("topics", f"topic/{topic}"):
        text = site.page(f"/-/cursus/a/{page}")
        assert f">{data:,}<" in text
        assert f">{everything:,}<" not in text
    document = site.json(f"/-/cursus/a/topic/{topic}.json")
    assert (document["records"], document["data_records"]) == (everything, data)
