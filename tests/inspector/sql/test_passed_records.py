"""When did a group pass a record? The view `passed_records`, against a ledger and in rare cases."""

import json
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from random import Random

import apsw
import pytest
from support.database_help import rows
from support.growing_stores import Store
from support.topic_epochs import SECOND, World, run_random_actions

import inspect_db
from cursus import layout
from cursus.formats.record import Record
from inspect_db.pages.consumers.delays import list_daily_delays

_ALL = """
select topic, partition, record_offset, group_name,
    unixepoch(passed_at), delay_seconds, kind, epoch, revision, at_most
from passed_records
"""
_BRIEFLY = "select record_offset, kind, epoch, revision, at_most from passed_records"


class LedgerWorld(World):
    """Notes when each record of the present logs was written, and when a group first passed it."""

    def __init__(self, directory, *, recorded):
        super().__init__(directory, recorded=recorded)
        self.has_resets = recorded
        self.written, self.passed = {}, {}

    def _do(self, topic, kind, call, ended=()):
        if kind in {"truncated", "deleted"}:
            self.written = {key: it for key, it in self.written.items() if key[0] != topic}
            self.passed = {key: it for key, it in self.passed.items() if key[0] != topic}
        return super()._do(topic, kind, call, ended)

    def send(self, topic, partition, count):
        end = self.logs[topic][partition][1]
        self.written |= {(topic, partition, end + n): self.now // SECOND for n in range(count)}
        super().send(topic, partition, count)

    def read(self, group, partition, count, *, reset=False):
        life, now = self.live[group], self.now // SECOND
        reset &= self.has_resets
        before = life.offsets.get(partition, 0)
        with pytest.MonkeyPatch.context() as patch:
            if reset:
                patch.setattr(self.storage, "commit_offsets", self.storage.reset_offsets)
            super().read(group, partition, count, reset=reset)
        for offset in range(before, life.offsets.get(partition, 0)):
            record = life.topic, partition, offset
            how = (None, "reset") if reset else (now - self.written[record], "commit")
            self.passed.setdefault((*record, group), (now, *how, life.epoch, len(life.steps)))

    def list_passed(self):
        """Leave out the records that retention has deleted."""
        return {
            key: it for key, it in self.passed.items() if key[2] >= self.logs[key[0]][key[1]][0]
        }


def run_world(folder, seed, *, compacted):
    """With an odd seed, the directory has no history of operations, as from an older release."""
    world, random = LedgerWorld(folder / "data", recorded=seed % 2 == 0), Random(seed)
    run_random_actions(world, random, 100)
    # From here on, the logs keep their records, so that there is much to compare.
    world.truncate = world.delete = world.retain = lambda *_: None
    run_random_actions(world, random, 120)
    if compacted:
        world.compact_offsets()
    run_random_actions(world, random, 60)
    inspect_db.build(world.close(), folder / "a.db", jobs=1)
    return world, {row[:4]: row[4:] for row in rows(folder / "a.db", _ALL)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_view_equals_the_ledger(seed, tmp_path):
    world, found = run_world(tmp_path, seed, compacted=False)
    passed = {key: (*it, 0) for key, it in world.list_passed().items()}
    assert passed
    assert {key: it for key, it in found.items() if any(it)} == passed
    for life in world.live.values():
        offsets = [key[1:3] for key in found if (key[0], key[3]) == (life.topic, life.group)]
        logs = enumerate(world.logs[life.topic])
        assert sorted(offsets) == [(number, it) for number, log in logs for it in range(*log)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_after_a_compaction_a_time_is_exact_or_marked_as_a_bound(seed, tmp_path):
    world, found = run_world(tmp_path, seed, compacted=True)
    for key, (*answer, at_most) in found.items():
        if at_most:
            assert world.passed[key][0] <= answer[0]
        elif at_most is not None:
            assert tuple(answer) == world.passed[key]


def create_store(*commits):
    store = Store()
    store.add_topic("orders", 1, 4)
    store.register("billing", "orders", 1)
    for offset in commits:
        store.commit("billing", "orders", [offset])
    return store


def moved_back():
    return create_store(2, 1, 2, 3)


def started_late():
    store = create_store()
    store.delete("billing", "orders")
    store.register("billing", "orders", 1, [2])
    store.commit("billing", "orders", [3])
    return store


def compacted(*, backup=False):
    store = create_store(1, 2)
    store.register("other", "other", 1)  # by this record, a backup is known to be related
    if backup:
        store.back_up()
    store.compact_commits()
    store.commit("billing", "orders", [3])
    return store


def given_out_again():
    """The log lost its end, which the group had read, and has grown again."""
    store = create_store(2)
    del store.logs["orders", 0][1:]
    store.second += 60
    for _ in range(3):
        store.append("orders", 0, Record())
    store.commit("billing", "orders", [3])
    return store


def restored():
    """The restore may have undone a commit beyond offset 1, but not one beyond offset 2."""
    store = create_store(1)
    del store.logs["orders", 0][2:]
    at = datetime.fromtimestamp(store.second + 30, UTC).isoformat()
    line = f'{{"restored_at":"{at}","went_back_to":"{at}","source":"/b","archive":"/a"}}\n'
    store.files[layout.RESTORE_HISTORY] = line.encode()
    store.second += 60
    for _ in range(2):
        store.append("orders", 0, Record())
    store.commit("billing", "orders", [3])
    return store


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (moved_back, [("commit", 1, 1, 0), ("commit", 1, 1, 0), ("commit", 1, 4, 0)]),
        (started_late, [("start", 3, 0, 0), ("start", 3, 0, 0), ("commit", 3, 1, 0)]),
        (compacted, [("commit", 1, 2, 1), ("commit", 1, 2, 1), ("commit", 1, 3, 0)]),
        (
            partial(compacted, backup=True),
            [("commit", 1, 1, 0), ("commit", 1, 2, 0), ("commit", 1, 3, 0)],
        ),
        (given_out_again, [("commit", 1, 1, 0), ("ahead", 1, 1, 0), ("commit", 1, 2, 0)]),
        (restored, [("commit", 1, 1, 0), ("commit", 1, 2, 1), ("commit", 1, 2, 0)]),
    ],
)
def test_a_rare_history(create, expected, tmp_path):
    found = [row[1:] for row in sorted(rows(create().build(tmp_path), _BRIEFLY))]
    assert found == [*expected, (None, None, None, None)]


def test_a_long_run_with_a_pause_has_the_first_commit_beyond_each_record(tmp_path):
    """The commits span four stretches of `_passes`, two of which end at the same offset."""
    store = create_store(*[1] * 18, 2, *[3] * 32, 4)
    sql = "select revision from passed_records order by record_offset"
    assert rows(store.build(tmp_path), sql) == [(1,), (19,), (20,), (52,)]


_AT = "2026-09-08T08:00:00Z"
_RESET = {"at": _AT, "kind": "offsets_reset", "topic": "orders", "group": "billing", "epoch": 1}
_RESET |= {"revision": 1, "old": {"0": 0}, "new": {"0": 4}}
_RECOVERY = {"restored_at": _AT, "kind": "recovery", "source": "/r", "archive": "/a"}


@pytest.mark.parametrize(
    ("lines", "kind"),
    [
        ([_RESET], "reset"),
        ([_RESET | {"details": {"restored": True}}], "commit"),
        ([_RESET, _RECOVERY | {"went_back_to": None}], "commit"),
    ],
)
def test_a_reset_by_a_restore_or_before_a_recovery_has_skipped_nothing(lines, kind, tmp_path):
    store = create_store(4)
    store.files[layout.RESTORE_HISTORY] = "".join(f"{json.dumps(it)}\n" for it in lines).encode()
    assert rows(store.build(tmp_path), "select distinct kind from passed_records") == [(kind,)]


def test_without_times_an_ended_life_may_be_of_another_log(tmp_path):
    store = create_store(4)
    store.delete("billing", "orders")
    store.register("billing", "orders", 1)
    store.commit("billing", "orders", [1])
    store.write(tmp_path / "log")
    (tmp_path / "log/orders" / layout.segment_checksums(0, 0)).unlink()
    inspect_db.build(tmp_path / "log", tmp_path / "a.db", jobs=1)
    sql = "select record_offset, delay_seconds, epoch, at_most from passed_records where kind <> ''"
    assert rows(tmp_path / "a.db", sql) == [(0, None, 3, 1)]


def test_a_pattern_has_rows_for_partitions_that_it_lacks_but_not_for_markers(tmp_path):
    store = Store()
    store.add_topic("orders", 2)
    store.register("billing", "ord*", 1)
    store.run_transaction("writer", 0, [0, 1], offset=3)
    sql = "select partition, record_offset, delay_seconds from passed_records order by 1, 2"
    assert rows(store.build(tmp_path), sql) == [(0, 0, 1), (0, 1, 1), (1, 0, None), (1, 1, None)]


def test_missing_commits_get_a_note_although_the_records_are_older(tmp_path):
    sql = "select max(delay_seconds) from passed_records where appended_at < '2026-09-08T08:00:02Z'"
    with inspect_db.open(compacted().build(tmp_path)) as database:
        assert 'earlier revisions of group "billing"' in " ".join(database.sql(sql).notes)


@pytest.fixture(scope="module")
def long_history(tmp_path_factory):
    """Two groups commit after each of 4,000 records, of which a day has 10."""
    store = create_store()
    store.segment_records = 1500
    store.register("mailer", "orders", 1)
    for offset in range(5, 4000):
        store.second += 8638
        store.append("orders", 0, Record())
        for group in ("billing", "mailer"):
            store.commit(group, "orders", [offset])
    return store.build(tmp_path_factory.mktemp("passed"))


@pytest.mark.slow
@pytest.mark.parametrize("connect", [apsw.Connection, sqlite3.connect])
@pytest.mark.parametrize(
    ("condition", "count", "max_steps"),
    [
        ("topic = 'orders' and partition = 0 and record_offset = 2000", 2, 5_000),
        ("group_name = 'mailer' and record_offset between 2000 and 2009", 10, 16_000),
        # This reads each second with records, which here is each record, and then only the result.
        ("appended_at between '2027-01-01' and '2027-01-02'", 20, 200_000),
        ("true", 7998, 5_000_000),
    ],
)
def test_the_cost_follows_the_result(long_history, connect, condition, count, max_steps):
    with closing(connect(str(long_history))) as connection:
        steps = count_steps(connection)
        found = connection.execute(f"select * from passed_records where {condition}").fetchall()
    assert len(found) == count
    assert sum(steps) < max_steps


@pytest.mark.slow
def test_the_delays_of_a_group_cost_only_the_days_that_are_shown(long_history):
    with closing(sqlite3.connect(long_history)) as connection:
        steps = count_steps(connection)
        days = list_daily_delays(connection, "mailer")["delays"]
    assert [it["max_seconds"] for it in days] == [2] * 31
    assert sum(steps) < 500_000


def count_steps(connection):
    steps = []
    connection.set_progress_handler(lambda: bool(steps.append(100)), 100)
    return steps
