"""Offsets that a rebuild has given up stay visible in SQL and on the pages, and are no lag."""

import json
import re
import shutil
import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import pytest
from support.browse_help import Site
from support.database_help import rows
from support.four_segments import start
from support.given_up_offsets import FAR, give_up, jump_from
from support.replaced_directories import replace

from cursus.formats.record import Record
from cursus.formats.recovery import restore_history
from cursus.formats.recovery.restore_history import LostRange, Restore
from cursus.formats.segment.loss_record import Loss
from inspect_db import load
from inspect_db.sql.catalogue import named_queries

LOST = [(3, 5, "damaged"), (10, FAR - 1, "unknown_end")]
RANGES = "select first_offset, last_offset, reason from lost_offsets"


def fill(storage):
    storage.create_topic("t", {"partitions": 1, "retention_bytes": 1})
    storage.publish("t", 0, [Record(producer_id=b"p", sequence=n + 1) for n in range(10)])


def rebuild(log_dir, short, jump=()):
    new = shutil.copytree(log_dir, log_dir.with_name(f"new-{short[0].first}"))
    give_up(new, "t", short, jump)
    new.with_name(f"{new.name}-report.json").write_text(json.dumps({"keeps_offsets": True}))
    words = ["--log-dir", str(log_dir), "--with", str(new), "--archive", f"{new}-old"]
    status, said = replace(*words, "--execute", "--accept-loss")
    assert status == 0, said


def expire(storage):
    storage.partition("t", 0).roll()
    assert storage.retain("t", 0).removed


def build(log_dir):
    path = log_dir.with_name("broker.db")
    load.build(str(log_dir), str(path), load.BuildOptions(as_of=0, update=path.exists()))
    return path


def ask(path, name, columns, **given):
    query = named_queries()[name]
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(
            f"select {columns} from ({query.sql})", query.bind(given)
        ).fetchall()


@pytest.fixture
def log_dir(tmp_path):
    """The groups stand before and at the old end. One passes the jump after the rebuild."""
    path = tmp_path / "logs"
    with start(path) as runtime:
        fill(runtime.storage)
        for group, offset in {"early": 4, "idle": 10, "running": 2}.items():
            runtime.storage.register_group(group, "t", 1)
            runtime.storage.commit_offsets(group, "t", {0: offset})
    rebuild(path, [Loss(3, 5, "damaged")], jump_from(10))
    with start(path) as runtime:
        runtime.storage.publish("t", 0, [Record(payload=b"new")])
        runtime.storage.commit_offsets("running", "t", {0: FAR + 1})
    return path


def test_losses_are_named_and_are_no_lag_also_after_retention(log_dir):
    path = build(log_dir)
    [(kind, installed)] = rows(path, "select kind, restored_at from restores")
    assert (kind, rows(path, "select * from transaction_partitions")) == ("rebuild", [])
    lags = "select group_name, lag, unread from consumer_lag where group_name <> 'default-group'"
    assert sorted(rows(path, lags)) == [("early", 5, 5), ("idle", 1, 1), ("running", 0, 0)]
    assert ask(path, "producer_gaps", "first_missing, given_up") == [(4, "damaged")]
    assert ask(path, "forward_steps", "offsets", group="running") == [(9,), (2,)]
    columns = "first_offset, last_offset, reason, certainty"
    assert ask(path, "never_received", columns, group="running") == [
        (3, 5, "lost", "probably"),
        (10, None, "lost_end", "unknown"),
    ]

    with start(log_dir) as runtime:
        expire(runtime.storage)
    assert rows(build(log_dir), RANGES) == LOST
    problems = rows(path, "select distinct code from findings where severity <> 'info'")
    assert problems == [("committed_offset_out_of_range",)]
    assert rows(path, "select distinct lost_at from lost_offsets") == [(installed,)]
    assert ask(path, "never_received", columns, group="early") == [
        (4, 5, "lost", "certain"),
        (6, 9, "retention", "certain"),
        (FAR, FAR, "retention", "certain"),
        (0, 2, "retention", "unknown"),
        (3, 3, "lost", "unknown"),
        (10, None, "lost_end", "unknown"),
    ]

    with start(log_dir) as runtime:
        runtime.storage.delete_topic("t")
        fill(runtime.storage)
        expire(runtime.storage)
    assert rows(build(log_dir), RANGES) == []


def test_a_later_rebuild_forgets_what_is_back_and_keeps_earlier_times(tmp_path):
    path = tmp_path / "logs"
    with start(path) as runtime:
        fill(runtime.storage)
    intact = shutil.copytree(path / "t", tmp_path / "intact")
    rebuild(path, [Loss(3, 5, "damaged")])
    shutil.copytree(intact, path / "t", dirs_exist_ok=True)
    rebuild(path, [Loss(5, 6, "damaged")])
    with start(path) as runtime:
        expire(runtime.storage)
    first, second = rows(build(path), "select restored_at from restores order by position")
    sql = "select first_offset, last_offset, lost_at from lost_offsets"
    assert rows(path.with_name("broker.db"), sql) == [(5, 5, *first), (6, 6, *second)]


def test_too_many_ranges_displace_neither_restores_nor_real_losses():
    now = datetime(2030, 1, 1, tzinfo=UTC)
    ranges = [LostRange("t", 1, 0, 2 * n, 2 * n, "held_back", now) for n in range(10_000)]
    ranges.append(LostRange("t", 1, 0, 1, 1, "damaged", None))
    data = b""
    for _ in range(3):
        data = restore_history.append(data, Restore(now, None, "/new", None, "rebuild"), ranges)
    assert len(list(restore_history.decode(data))) == 3
    assert ranges[-1] in restore_history.decode_lost(data)


def test_the_pages_say_when_and_why(log_dir):
    site = Site({"b": build(log_dir)}, {"b": log_dir})
    topic = "/-/cursus/b/topic/t"

    def read(path):
        response = site.get(path, follow_redirects=True)
        assert response.status_code == 200, path
        return " ".join(re.sub(r"<[^>]+>", " ", response.text).split())

    for path in (topic, f"{topic}/0"):
        assert re.search(r"3 to 5 .{10,30} damaged The stored bytes were damaged", read(path))
        assert "compacted" not in read(path)
    notice = r"Offsets 3 to 5 are lost. A repair gave them up at \d.+ UTC, because the stored bytes"
    for path in (f"{topic}/0/offset/4", f"{topic}/0/records?offset=4"):
        assert re.search(notice, read(path))
    assert "because the log had lost its end" in read(f"{topic}/0/offset/5000")
    assert "in transaction" not in read(f"{topic}/0/records")
    assert "not drawn: the offsets that a repair" in read("/-/cursus/b/group/running")
    assert "kept all offsets" in read("/-/cursus/b/timeline")
    progress = site.json(f"{topic}.json")["progress"]
    assert (progress["log_end"], progress["skipped_offsets"]) == (11, FAR - 10)
    running = next(it for it in progress["groups"] if it["group_name"] == "running")
    assert (running["offset"], running["lines"][0]["points"][-1]["offset"]) == (FAR + 1, 11)
