"""What happened to a topic, and what its groups never got: no answer contradicts a ledger."""

import re
import shutil
from random import Random

import pytest
from support.browse_help import Site
from support.topic_epochs import World, run_random_actions

import inspect_db
from inspect_db.pages.consumers import missed_records

#: What the ledger must have for an event of the answer.
MEANS = {
    "truncated": {"truncated"},
    "deleted": {"deleted"},
    "recreated": {"deleted"},
    "truncated_or_recreated": {"truncated", "deleted"},
    "last_group_ended": {"truncated", "deleted", "left"},
    "grown": {"grown"},
    "grown_or_recreated": {"grown", "created"},
    "changed": {"grown"},
    "created": {"created"},
}
RESTARTS = {"truncated", "deleted"}
CERTAINLY_CUT = ("truncated", "certain")


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path / "data")
    yield made
    made.runtime.close()


def built(log_dir):
    inspect_db.build(log_dir, log_dir.with_name("a.db"))
    return inspect_db.open(log_dir.with_name("a.db"))


def fits(event, row):
    if row["at"]:
        return event.begin <= row["at"] <= event.end
    return (row["not_before"] or "") <= event.end and event.begin <= (row["not_after"] or "9")


def check_events(world, topic, rows, compacted):
    done = [event for event in world.events if event.topic == topic]
    restarts = [event for event in done if event.kind in RESTARTS]
    # The reasons for "probably" name these two cases.
    traceless = any(not event.ended for event in restarts)
    for row in (row for row in rows if row["group_name"] is None):
        kinds = MEANS[row["event"]]
        if row["certainty"] == "probably" and row["at"] and traceless:
            later = any(event.kind in kinds and event.end >= row["at"] for event in done)
            assert later or any(fits(event, row) for event in restarts), row
        else:
            assert any(event.kind in kinds and fits(event, row) for event in done), row
    since = max(at for at, event in enumerate(done) if event.kind == "created")
    if topic in world.logs:
        count = sum(event.kind == "truncated" for event in done[since:])
        said = [row["why"] for row in rows if (row["event"], row["certainty"]) == CERTAINLY_CUT]
        assert [f"counts {count} truncation" in why for why in said] == [True] * bool(count)
        grown = any(event.kind == "grown" for event in done[since:])
        assert grown == any(row["event"] == "changed" for row in rows)
    for event in restarts if not compacted else ():
        told = [row for row in rows if row["at"] and not row["group_name"] and fits(event, row)]
        assert told or not event.ended, event
        assert len(event.ended) < 2 or told[0]["certainty"] != "unknown", event


def check_endings(world, topic, rows, compacted):
    ended = {
        (it.group, it.epoch): it for it in world.group_epochs if it.topic == topic and it.ended
    }
    found = {(row["group_name"], row["epoch"]): row for row in rows if row["epoch"]}
    if compacted:  # the last epochs of a life may have left no trace
        ended = {
            (group, epoch): life
            for (group, _), life in ended.items()
            for epoch in range(life.first_epoch, life.epoch + 1)
        }
    assert found.keys() <= ended.keys() if compacted else found.keys() == ended.keys()
    for key, row in found.items():
        life = ended[key]
        assert fits(life.ended, row), row
        stood = dict(map(int, pair.split(":")) for pair in (row["stood_at"] or "").split())
        again = [
            it.registered
            for it in world.group_epochs
            if (it.group, it.topic) == (life.group, topic) and it.epoch > life.epoch
        ]
        if compacted:  # a growth without offsets looks like a first registration
            again += [
                event
                for it in world.group_epochs
                if (it.group, it.topic) == (life.group, topic) and it.epoch > life.epoch
                for event in it.growths_without_commits
            ]
        back = [event.begin <= (row["came_back"] or "") <= event.end for event in again]
        if compacted:
            assert all(offset <= life.offsets[at] for at, offset in stood.items())
            assert any(back) or not row["came_back"]
        else:
            assert stood == life.offsets
            assert back[0] if again else row["came_back"] is None
        if "only the group was deleted" in row["why"]:
            assert life.ended.kind == "left", row


def check_missed(world, life, rows, lost, compacted):
    said, rows = {}, list(rows)
    earlier = [it for it in world.group_epochs if it.group == life.group and it.ended]
    # Once compaction has removed them, several growths look like a deletion.
    is_unknown = compacted and life.epoch > life.first_epoch
    may_have_ended = any(row["reason"] == "ended_epoch" for row in rows)
    assert bool(earlier) == may_have_ended or (is_unknown and may_have_ended)
    for row in rows:
        offsets = range(row["first_offset"], row["last_offset"] + 1) if row["offsets"] else ()
        assert len(offsets) == (row["offsets"] or 0)
        for offset in offsets:
            assert said.setdefault((row["partition"], offset), row) is row
        if row["certainty"] != "unknown":
            assert life.got[row["partition"]].isdisjoint(offsets), row
    for partition, (start, end) in enumerate(world.logs[life.topic]):
        gone = {*range(start), *lost.get((life.topic, partition), ())}
        assigned = partition < life.partitions
        listed = {offset for at, offset in said if at == partition}
        assert listed == (gone if assigned else set(range(end)))
        for offset in listed:
            ahead = offset >= life.offsets.get(partition, 0)
            assert not ahead or said[partition, offset]["certainty"] != "unknown"


def check_steps(world, group, rows, compacted):
    done = {
        (life.epoch, *step): life.topic
        for life in world.group_epochs
        if life.group == group
        for step in life.steps
    }
    found = set()
    last_epochs = {
        epoch: life.epoch
        for life in world.group_epochs
        if life.group == group
        for epoch in range(life.first_epoch, life.epoch + 1)
    }
    for row in rows:
        before, after = row["first_offset"], row["last_offset"] + 1
        step = (last_epochs[row["epoch"]], row["revision"], row["partition"], before, after)
        assert row["offsets"] == after - before
        if row["kind"] == "several_commits":
            same = [it for it in done if (it[0], it[2]) == (step[0], step[2])]
            assert before in {it[3] for it in same}
            assert after in {it[4] for it in same}
        else:
            assert done[step] == row["topic"]
            assert (row["kind"] == "first_commit") == (before == 0)
            found.add(step)
    assert compacted or found == done.keys()
    sizes = [row["offsets"] for row in rows]
    assert sizes == sorted(sizes, reverse=True)


def lose_segments(world, random):
    """Delete or zero one segment in the middle of some logs."""
    lost = {}
    for topic, logs in world.logs.items():
        for partition in range(len(logs)):
            segments = world.segments(topic, partition)
            if len(segments) > 2 and random.random() < 0.7:
                (base, path), (end, _) = segments[1:3]
                size = path.stat().st_size
                path.unlink()
                if random.random() < 0.5:
                    path.write_bytes(bytes(size))
                lost[topic, partition] = range(base, end)
    return lost


@pytest.mark.slow
@pytest.mark.sample(every=15)
@pytest.mark.parametrize("seed", range(120))
def test_no_answer_contradicts_the_ledger(seed, world):
    random, compacted = Random(seed), seed % 2
    for _ in range(2):
        run_random_actions(world, random, 80)
        if compacted:
            world.compact_offsets()
    world.runtime.close()
    lost = lose_segments(world, random)
    log_dir = world.close(copied=seed % 4 > 1)
    orphans = [f"{topic}.bak" for topic in world.logs if random.random() < 0.2]
    for orphan in orphans:
        shutil.copytree(log_dir / orphan[0], log_dir / orphan)
    with built(log_dir) as database:
        for topic in "ab":
            if database.sql("select 1 from lifecycle_records where topic = :t", t=topic).rows:
                rows = list(database.query("topic_history", topic=topic).dicts())
                check_events(world, topic, rows, compacted)
                check_endings(world, topic, rows, compacted)
        for orphan in orphans:
            rows = database.query("topic_history", topic=orphan).dicts()
            assert [(it["event"], it["certainty"]) for it in rows] == [("undeclared", "unknown")]
        for group, life in world.live.items():
            missed = database.query("never_received", group=group).dicts()
            check_missed(world, life, missed, lost, compacted)
            lag = database.query("unread", group=group)
            added = len(world.logs[life.topic]) - life.partitions
            assert bool(added) == any(f"does not read {added} part" in it for it in lag.notes)
        for group in {life.group for life in world.group_epochs}:
            steps = database.query("forward_steps", group=group, limit=1000)
            check_steps(world, group, list(steps.dicts()), compacted)
            if any(row["kind"] == "several_commits" for row in steps.dicts()):
                assert any("no longer on disk" in note for note in steps.notes)
            large = database.query("forward_steps", group=group, limit=1000, min_step=4)
            assert large.rows == [row for row in steps.rows if row[4] >= 4]


@pytest.mark.slow
@pytest.mark.sample(every=15)
@pytest.mark.parametrize("seed", range(30))
def test_damaged_offsets_make_nothing_certain_that_is_wrong(seed, world):
    random = Random(seed)
    run_random_actions(world, random, 120)
    log_dir = world.close()
    logs = [it for it in sorted(log_dir.glob("__consumer_offsets/*.log")) if it.stat().st_size]
    for path in random.sample(logs, 3):
        data = path.read_bytes()
        # A record ends with zeros, so a cut among these would change nothing.
        cut = min(random.randrange(len(data)), len(data.rstrip(b"\0")) - 1)
        path.unlink()
        path.write_bytes(data[:cut].ljust(len(data), b"\0"))
    with built(log_dir) as database:
        for topic in world.logs:
            answer = database.query("topic_history", topic=topic)
            assert "may be missing commits and epochs" in answer.notes[0]
            for row in (row for row in answer.dicts() if row["certainty"] == "certain"):
                kinds = MEANS.get(row["event"], MEANS["last_group_ended"])
                done = (it for it in world.events if it.topic == topic and it.kind in kinds)
                assert any(fits(event, row) for event in done), row
        never = database.query("never_received")
        assert "may be missing commits and epochs" in never.notes[0]
        for row in never.dicts():
            if row["certainty"] == "certain" and row["offsets"]:
                got = world.live[row["group_name"]].got[row["partition"]]
                assert got.isdisjoint(range(row["first_offset"], row["last_offset"] + 1)), row


def with_readers(world, *groups):
    world.send("orders", 0, 6)
    for group in groups:
        world.register(group, "orders")
        world.read(group, 0, 5)


def test_a_lost_registration_does_not_mean_that_a_group_reads_no_partition(world):
    world.create("orders", 2)
    with_readers(world, "billing")
    world.delete_group("billing")
    world.register("billing", "orders")
    logs = sorted(world.directory.glob("__consumer_offsets/*.log"))
    sizes = {path: path.stat().st_size for path in logs}
    # The records of other groups date the damage, which proves that the commit is later.
    with_readers(world, *"abcdefgh")
    world.read("billing", 0, 5)
    world.send("orders", 0, 60)
    world.retain("orders", 0)
    log_dir = world.close()
    for kind in (b"group_tombstone", b"group_registration"):
        path = [it for it in logs if kind in it.read_bytes()[: sizes[it]]][-1]
        data = path.read_bytes()
        at = data.rindex(kind, 0, sizes[path])
        path.write_bytes(data[:at] + b"\0" + data[at + 1 :])
    with built(log_dir) as database:
        rows = database.query("never_received", group="billing").dicts()
        assert not any("does not read" in note for note in database.query("unread").notes)
    assert [(it["reason"], it["first_offset"], it["certainty"]) for it in rows][:2] == [
        ("retention", 5, "probably"),
        ("no_registration", None, "unknown"),
    ]


def events_of(world, **options):
    with built(world.close(**options)) as database:
        rows = database.query("topic_history", topic="orders").dicts()
    return [(row["event"], row["certainty"]) for row in rows if row["group_name"] is None]


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0.001, 60])
def test_every_life_of_a_topic_is_told_in_order(pause, world):
    world.pause = pause
    world.create("orders")
    with_readers(world, "billing", "mail")
    world.delete("orders")
    world.create("orders")
    with_readers(world, "billing", "mail")
    world.truncate("orders")
    with_readers(world, "billing", "mail")
    world.truncate("orders")
    with_readers(world, "billing")
    world.create("orders", 3)
    assert events_of(world) == [
        *[("recreated", "probably"), ("truncated", "probably"), ("truncated", "certain")],
        *[("grown", "probably"), ("changed", "certain")],
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("copied", "more"), [(False, []), (True, [("last_group_ended", "unknown")])]
)
def test_a_deleted_group_is_no_deleted_topic(copied, more, world):
    world.create("orders")
    with_readers(world, "billing")
    world.delete_group("billing")
    assert events_of(world, copied=copied) == [("created", "certain"), *more]


def test_a_truncation_before_a_possible_deletion_is_not_called_one(world):
    world.create("orders")
    with_readers(world, "billing", "mail")
    world.truncate("orders")
    with_readers(world, "billing")
    world.delete("orders")
    world.create("orders")
    with_readers(world)
    assert events_of(world) == [
        ("truncated_or_recreated", "probably"),
        ("last_group_ended", "unknown"),
    ]


@pytest.mark.slow
def test_a_group_on_a_pattern_ends_with_a_topic_and_misses_added_partitions(world):
    for topic in ("bills", "orders"):
        world.create(topic, 2)
        world.send(topic, 1, 3)
    world.storage.register_group("all", "*s", 1)
    world.storage.register_group("watch", "ord*", 1)
    world.storage.commit_offsets("watch", "orders", {0: 0})
    truncation = world.truncate("orders")
    with built(world.close()) as database:
        *_, ended = database.query("topic_history", topic="orders").dicts()
        never = database.query("never_received").dicts()
        assert not database.query("topic_history", topic="*s").rows
    assert (ended["group_name"], ended["stood_at"]) == ("watch", "0:0")
    assert truncation.begin < ended["ended_with"] < truncation.end
    assert [(it["topic"], it["partition"], it["records"]) for it in never] == [
        ("bills", 1, 3),
        ("orders", 1, 0),
    ]


def text_of(page):
    return " ".join(re.sub("<[^>]*>", " ", page).split())


@pytest.mark.slow
def test_the_pages_answer_both_questions(world):
    world.create("orders")
    with_readers(world, "billing", "mail")
    world.delete("orders")
    world.create("orders", 2)
    world.send("orders", 0, 6)
    world.register("billing", "orders", partitions=1)
    world.read("billing", 0, 5)
    world.send("orders", 0, 60)
    world.retain("orders", 0)
    start = world.logs["orders"][0][0]
    world.read("billing", 0, 2)
    world.send("orders", 1, 7)
    built(world.close()).close()
    paths = {"a": world.directory.with_name("a.db")}
    site = Site(paths)
    topic = text_of(site.page("/-/cursus/a/topic/orders"))
    assert "Deleted, and created again probably 2 groups ended at once" in topic
    assert "mail 0: 5 not on disk" in topic
    assert "billing reads 1 of 2 partitions" in topic
    listed = text_of(site.page("/-/cursus/a/groups"))  # both epochs begin with a commit of 5
    assert "billing may have skipped records probably missed records reads 1 of 2 part" in listed
    page = site.page("/-/cursus/a/group/billing")
    group = text_of(page)
    assert "does not read 1 partition of its topic. Its lag leaves out 7 records" in group
    assert f"orders / 0 5 to {start - 1} {start - 5} retention probably" in group
    assert f"orders / 0 5 to {start + 1} {start - 3} Revision 2" in group
    assert "cannot tell a reset" in group
    assert "Records this group missed" in group
    link = "/-/cursus/a/topic/orders/0/offset/5"
    assert link in page
    assert link in site.page("/a/query-forward_steps?group=billing")
    closed = Site(paths, metadata={"databases": {"a": {"tables": {"damage": {"allow": False}}}}})
    assert "retention" not in closed.page("/-/cursus/a/group/billing")
    assert "What happened" not in closed.page("/-/cursus/a/topic/orders")


def truncated_twice(world):
    world.create("orders")
    for _ in range(2):
        with_readers(world, "billing")
        world.truncate("orders")
    with_readers(world, "billing")


@pytest.mark.slow
@pytest.mark.parametrize("deleted", [False, True])
def test_each_ended_life_of_a_group_can_have_lost_records(deleted, world):
    truncated_twice(world)
    if deleted:
        world.delete("orders")
    with built(world.close()) as database:
        rows = database.query("never_received", group="billing").dicts()
    ended = [row for row in rows if row["reason"] == "ended_epoch"]
    assert [(it["topic"], it["offsets"], it["certainty"], it["why"][:7]) for it in ended] == [
        ("orders", None, "unknown", f"Epoch {epoch}") for epoch in (1, 3, 5)[: 2 + deleted]
    ]
    page = text_of(Site({"a": world.directory.with_name("a.db")}).page("/-/cursus/a/group/billing"))
    assert page.count("the records that the group had not read are gone") == 2 + deleted
    assert "The files show none." not in page
    assert "orders / 0 0 to 4 5 old offset possibly" in page  # each epoch commits 5


@pytest.mark.slow
def test_a_lone_group_dates_each_truncation_that_the_manifest_counts(world):
    truncated_twice(world)
    with built(world.close()) as database:
        rows = database.query("topic_history", topic="orders").dicts()
    created, first, second = (row for row in rows if row["group_name"] is None)
    assert [(it["event"], it["certainty"]) for it in (created, first, second)] == [
        *[("created", "certain"), ("truncated", "probably"), CERTAINLY_CUT]
    ]
    assert created["not_after"] < first["at"]


@pytest.mark.slow
def test_the_page_of_a_group_gives_the_cause_that_the_page_of_its_topic_gives(world):
    world.create("orders", 2)
    with_readers(world, "billing")
    world.delete("orders")
    world.create("orders")
    world.register("billing", "orders")
    world.send("orders", 0, 6)
    world.read("billing", 0, 2)
    built(world.close()).close()
    site = Site({"a": world.directory.with_name("a.db")})
    assert "Deleted, and created again" in site.page("/-/cursus/a/topic/orders")
    assert "probably with the topic, which was" in site.page("/-/cursus/a/group/billing")


@pytest.mark.slow
def test_the_page_of_a_long_history_says_which_steps_it_has_searched(world, monkeypatch):
    monkeypatch.setattr(missed_records, "_SHORT_HISTORY", 5)
    world.create("orders")
    world.register("billing", "orders")
    for offset in (1, 2, 3, 5000, 5001, 5002):
        world.storage.commit_offsets("billing", "orders", {0: offset})
    built(world.close()).close()
    site = Site({"a": world.directory.with_name("a.db")})
    page = text_of(site.page("/-/cursus/a/group/billing"))
    assert "When orders / 0 3 to 4,999 4,997 Revision 4" in page
    assert "commits of less than 10 offsets were not searched" in page


def test_a_commit_of_the_highest_offset_is_counted_exactly(world):
    world.create("orders")
    with_readers(world, "billing")
    world.storage.commit_offsets("billing", "orders", {0: 2**64 - 1})
    with built(world.close()) as database:
        (never,) = database.query("never_received").dicts()
        step, _ = database.query("forward_steps", group="billing").dicts()
    assert (never["reason"], never["first_offset"]) == ("beyond_end", 6)
    assert (int(never["offsets"]), int(step["offsets"])) == (2**64 - 7, 2**64 - 6)
    assert int(never["last_offset"]) == int(step["last_offset"]) == 2**64 - 2
