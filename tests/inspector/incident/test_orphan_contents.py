"""May I delete this orphan? The query, its pages, and databases of earlier releases."""

import random
import re
import shutil
import sqlite3
import subprocess
import tarfile
from contextlib import closing

import pytest
from support.browse_help import Site
from support.rides import FIRST, copy, verdict_document, zero
from support.stored_databases import unpack_release
from support.unchecked_stores import remove_checksums

import inspect_db
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.datasette import databases

SETTINGS = {
    "keyed": {"partitions": 1, "cleanup_policy": "compact"},
    "short": {"partitions": 1, "retention_bytes": 1},
    "plain": {"partitions": 2},
}


def build_database(log_dir, **options):
    path = log_dir.parent / "case.db"
    inspect_db.build(log_dir, path, **options)
    return path


def run_query(path, query="orphan_contents"):
    with inspect_db.open(path) as database:
        found = database.query(query)
    return [dict(zip(found.columns, row, strict=True)) for row in found.rows]


def query_orphans(log_dir, **options):
    return {row["topic"]: row for row in run_query(build_database(log_dir, **options))}


def get_counts(row):
    return row["answer"], row["named_topic"], row["records"], row["in_live_log"], row["only_here"]


def numbers_in(folder, pattern):
    """Every record has a number of its own, so the bytes of the files show who has it."""
    files = folder.glob(pattern) if folder.is_dir() else ()
    return {it for file in files for it in re.findall(rb"#(\d{5})#", file.read_bytes())}


def run_random_history(root, rng):
    """Run a broker, and copy topic folders on the way. Returns the topic of each copy."""
    log_dir, origins, written = root / "logs", {}, 0
    with BlockingRuntime.start(str(log_dir)) as runtime:
        storage = runtime.storage
        for _ in range(40):
            topic = rng.choice(sorted(SETTINGS))
            if topic not in storage.topics:
                storage.create_topic(topic, SETTINGS[topic])
            definition = storage.topics[topic]
            partition = rng.randrange(definition.partitions)
            for _ in range(rng.randrange(1, 4)):
                written += 1
                record = Record(key=b"%d" % rng.randrange(4), payload=b"#%05d#" % written)
                storage.publish(topic, partition, [record])
            deeds = {"roll": 8, "copy": 6, "truncate": 1, "delete": 1, "grow": 1}
            match rng.choices(list(deeds), list(deeds.values()))[0]:
                case "roll":
                    storage.partition(topic, partition).roll()
                    if topic != "plain":
                        (storage.compact if topic == "keyed" else storage.retain)(topic, partition)
                case "copy":
                    name = rng.choice([topic, f"{topic}.{written}", f"{topic}.{written}"])
                    if origins.setdefault(name, None) is None:
                        origins[name] = topic
                        copy(log_dir / topic, root / name)
                case "truncate":
                    storage.truncate_topic(topic, definition.revision)
                case "delete":
                    storage.delete_topic(topic)
                case "grow":
                    more = {"partitions": definition.partitions + 1}
                    storage.alter_topic(topic, SETTINGS[topic] | more)
        if rng.random() < 0.5 and (topic := rng.choice(sorted(SETTINGS))) in storage.topics:
            storage.delete_topic(topic)
        declared = set(storage.topics)
    origins = {name: topic for name, topic in origins.items() if name not in declared}
    for name in origins:
        (root / name).rename(log_dir / name)
    return origins, declared


def spoil(folder, rng):
    """Lose a segment, or zero a record. Returns whether unreadable bytes are left."""
    filled = sorted(it for it in folder.glob("*.log") if it.stat().st_size)
    if not filled:
        return False
    log = rng.choice(filled)
    if lost := rng.random() < 0.5:
        log.unlink()
    else:
        zero(log, 0, 0)
    return not lost


@pytest.mark.slow
@pytest.mark.sample(every=20)
@pytest.mark.parametrize("seed", range(40))
def test_no_answer_contradicts_the_ledger(tmp_path, seed):
    rng, log_dir = random.Random(seed), tmp_path / "logs"
    origins, declared = run_random_history(tmp_path, rng)
    hurt = {it for it in [*origins, *sorted(declared & set(SETTINGS))] if rng.random() < 0.2}
    zeroed = {name for name in sorted(hurt) if spoil(log_dir / name, rng)}
    found = query_orphans(log_dir, records=rng.choice(["all", "none"]))
    assert found.keys() == {name for name in origins if any((log_dir / name).glob("*.log*"))}
    for name, row in found.items():
        topic = origins[name]
        here = numbers_in(log_dir / name, "*.log*")
        live = numbers_in(log_dir / topic, "*.log") if topic in declared else set()
        expected = topic if here else None, len(here), len(here & live), len(here - live)
        if name in zeroed or (topic in zeroed and here):
            # The neighbour of a zeroed record can be doubtful, and then it is not counted.
            assert row["answer"] in {"keep", "unknown"}, name
            assert row["named_topic"] in {topic, None}
            assert len(here) - (name in zeroed) <= row["records"] <= len(here)
            assert row["in_live_log"] <= len(here & live)
            assert (row["only_here"] is None) == (row["answer"] == "unknown")
            continue
        assert get_counts(row)[1:] == expected, name
        if here - live:
            assert row["answer"] == "keep", name
        elif topic not in hurt:
            assert row["answer"] == ("only a copy" if here else "empty"), name
    if not hurt:
        assert {item["kind"] for item in verdict_document(log_dir)["incidents"]} == {"orphan"}


def test_one_changed_byte_is_no_copy_even_without_payloads(logs):
    remove_checksums(logs)
    log = copy(logs / "rides", logs / "spare") / FIRST.partition("/")[2]
    log.write_bytes(log.read_bytes().replace(b"ride-3", b"ride-x"))
    copy(logs / "payments", logs / "with-markers")
    found = query_orphans(logs, records="none")
    assert get_counts(found["spare"]) == ("keep", "rides", 30, 29, 1)
    assert get_counts(found["with-markers"]) == ("only a copy", "payments", 15, 15, 0)


def test_other_files_and_a_renamed_folder_must_be_kept(logs):
    (copy(logs / "carts", logs / "spare") / "notes.txt").write_text("the only note")
    (logs / "rides").rename(logs / "moved")
    found = query_orphans(logs)
    assert get_counts(found["spare"]) == ("keep", "carts", 10, 10, 0)
    assert get_counts(found["moved"]) == ("keep", "rides", 30, 0, 30)
    assert "probably renamed" in found["moved"]["reason"]


def test_snapshots_that_only_the_copy_has_must_be_kept(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.aggregates("carts", 0).save_snapshot(b"a", 2, b"state")
    (logs / "carts").rename(logs / "spare")
    copy(history / "new" / "carts", logs / "carts")
    assert get_counts(query_orphans(logs)["spare"]) == ("keep", "carts", 10, 10, 0)


@pytest.mark.slow
def test_the_space_is_what_deleting_frees(logs):
    def used():
        du = subprocess.run(["du", "-sB1", logs], capture_output=True, check=True)
        return int(du.stdout.split()[0])

    copy(logs / "rides", logs / "sparse")
    subprocess.run(["cp", "-al", logs / "rides", logs / "linked"], check=True)
    path = build_database(logs)
    found = {row["topic"]: row["disk_bytes"] for row in run_query(path)}
    with tarfile.open(logs.parent / "case.tar", "w") as archive:
        archive.add(logs, "logs", filter=lambda it: None if it.name.endswith(".index") else it)
    packed = query_orphans(logs.parent / "case.tar", force=True)
    assert [it["disk_bytes"] for it in packed.values()] == [None, None]
    for name, freed in found.items():
        before = used()
        shutil.rmtree(logs / name)
        assert before - used() == freed
    assert found["linked"] < found["sparse"]


@pytest.mark.slow
def test_an_update_withdraws_the_proof_when_the_live_log_loses_records(logs):
    copy(logs / "rides", logs / "spare")
    for _ in range(2):
        assert get_counts(query_orphans(logs, update=True)["spare"]) == (
            "only a copy",
            "rides",
            30,
            30,
            0,
        )
    zero(logs / FIRST, 2, 3)
    assert get_counts(query_orphans(logs, update=True)["spare"]) == ("keep", "rides", 30, 28, 2)
    shutil.rmtree(logs / "spare")
    assert query_orphans(logs, update=True) == {}


@pytest.mark.slow
def test_a_database_of_an_earlier_release_says_unknown_and_why():
    path = unpack_release("0.5.0") / "orphan.db"
    (row,) = run_query(path)
    assert get_counts(row) == ("unknown", "parcels", 4, None, None)
    assert "earlier release" in row["reason"]
    assert "unknown whether" in Site({"old": path}).page("/-/cursus/old/directory/forgotten")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rides.bak", "a-copy", "spare"])
def test_copies_never_calls_the_live_file_the_copy(logs, name):
    copy(logs / "rides", logs / name)
    misnamed = f"payments/{layout.segment_log(0, 5)}"
    shutil.copy(logs / "payments" / layout.segment_log(0, 0), logs / misnamed)
    found = run_query(build_database(logs), "copies")
    assert {row["path"].partition("/")[0] for row in found} == {"rides", "payments"}
    assert sorted(row["copy"] for row in found) == sorted(
        [misnamed, *(f"{name}/{layout.segment_log(0, base)}" for base in (0, 10, 20))]
    )


def test_the_pages_give_the_answer_and_call_only_real_damage_damaged(logs):
    copy(logs / "carts", logs / "carts.bak")
    zero(logs / FIRST, 2, 3)
    site = Site({"case": build_database(logs)})
    for page in ("", "/inventory", "/directory/carts~2Ebak"):
        assert "It is only a copy." in site.page(f"/-/cursus/case{page}")
    assert "May I delete it?" not in site.page("/-/cursus/case/directory/carts")
    damaged = site.json("/-/cursus/case/overview.json")["damaged_logs"]
    assert [item["topic"] for item in damaged] == ["rides"]
    assert "Do not delete" not in site.page("/-/cursus/case/directory/carts~2Ebak")


def test_the_pages_do_not_read_the_inventory_of_a_large_copy(logs, monkeypatch):
    """It has a problem for each record of the copy, and pages may not read values of any size."""
    copy(logs / "rides", logs / "spare")
    path = build_database(logs)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("update build set inventory = zeroblob(200000)")
    monkeypatch.setattr(databases, "MAX_VALUE_BYTES", 100_000)
    site = Site({"case": path})
    for page in ("", "/inventory", "/directory/spare"):
        assert "It is only a copy." in site.page(f"/-/cursus/case{page}")


@pytest.mark.slow
def test_the_overview_lists_first_what_must_be_kept(logs):
    for number in range(5):
        copy(logs / "rides", logs / f"rides.{number}")
    (copy(logs / "carts", logs / "noted") / "notes.txt").write_text("the only note")
    (logs / "payments").rename(logs / "unique")
    site = Site({"case": build_database(logs)})
    listed = [item["topic"] for item in site.json("/-/cursus/case/overview.json")["strays"]]
    assert listed == ["payments", "unique", "noted", "rides.0", "rides.1"]
    # The renamed folder is an incident of its own.
    page = site.page("/-/cursus/case")
    assert "The query <code>orphan_contents</code> describes 5 more directories." in page
    assert "`" not in page


def test_the_page_of_a_damaged_copy_does_not_deny_the_damage(logs):
    zero(copy(logs / "rides", logs / "spare") / FIRST.partition("/")[2], 2, 3)
    page = Site({"case": build_database(logs)}).page("/-/cursus/case/directory/spare")
    assert "cannot be read or compared." in page
    assert "no damage" not in page


def test_the_answer_says_why_the_inventory_counts_fewer_records(logs):
    zero(copy(logs / "rides", logs / "spare") / FIRST.partition("/")[2], 2, 3)
    path = build_database(logs)
    (row,), (listed,) = run_query(path), run_query(path, "orphan_directories")
    assert (row["records"], listed["records"]) == (28, 22)
    assert "orphan_directories miss 6 of its records" in row["reason"]


def test_the_page_of_the_topic_says_which_offsets_exist_only_here(logs):
    remove_checksums(logs)
    log = copy(logs / "rides", logs / "spare") / FIRST.partition("/")[2]
    log.write_bytes(log.read_bytes().replace(b"ride-7", b"ride-x"))
    zero(logs / FIRST, 2, 3)
    page = Site({"case": build_database(logs)}).page("/-/cursus/case/topic/spare")
    assert "Do not delete it." in page
    assert "Offsets only here: 2 to 3 of partition 0, 7 of partition 0." in page
    assert page.count("/finding/") == 2, "one for the orphan, and one for all its records"
