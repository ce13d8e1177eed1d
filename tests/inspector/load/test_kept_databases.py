"""A build keeps an old database that has a user's objects, or commits that the store has lost."""

import errno
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

import apsw
import pytest
from support.topic_epochs import World

import inspect_db
from cursus import layout
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.load import BuildError, BuildOptions
from inspect_db.load.publish import database_files
from inspect_db.load.watch import watch

NOTES = "create table notes as select 'refund ride 7' as note"
NOTE = [("refund ride 7",)]
INDEX = "create index mine on files (size)"
VIEW = "create view late as select 1"
OTHER_VIEW = "create view late as select 2"
TRIGGER = "create trigger guard before update on build begin select raise(abort, 'no'); end"


def sql(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def read_commits(path):
    return {it for (it,) in sql(path, "select committed_offset from snapshot_offsets")}


class Store(World):
    """The group commits each offset, so a set of offsets says which commits a database has."""

    def __init__(self, folder):
        super().__init__(folder / "data")
        self.database = folder / "my cases" / "a.db"
        self.database.parent.mkdir(exist_ok=True)
        self.history = self.database.with_name("a.db.history")
        self.create("rides")
        self.register("billing", "rides")
        self.commit(12)

    def commit(self, count):
        self.send("rides", 0, count)
        for _ in range(count):
            self.read("billing", 0, 1)

    def build(self, **options):
        return inspect_db.build(self.directory, self.database, **options)

    def add_and_build(self, *statements, **options):
        """Return the suffix of the file that the build has kept, or ""."""
        for statement in statements:
            sql(self.database, statement)
        return self.build(**options).kept.removeprefix(f"{self.database}.")

    def list_files(self):
        return sorted(os.listdir(self.database.parent))


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path)) as store:
        store.build()
        yield store


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(
    ("statement", "named"),
    [
        ("alter table topics add owner text", "column topics.owner"),
        ("create view late as select 1", "view late"),
        ("create table sqlitex (a)", "table sqlitex"),
        ("create trigger files after delete on files begin select 1; end", "trigger files"),
        ("create virtual table found using fts5(a)", "table found, "),
        ("drop view appends; create view appends as select 1", "version of the view appends"),
    ],
)
def test_any_addition_keeps_the_file_as_it_is(store, statement, named):
    with closing(apsw.Connection(str(store.database))) as connection:
        connection.execute(statement)
    store.database.chmod(0o440)
    before = store.database.read_bytes()
    (note,) = store.build(update=True).notes
    kept = store.database.with_name("a.db.kept-1")
    assert named in note
    assert (kept.read_bytes(), kept.stat().st_mode & 0o777) == (before, 0o440)


@pytest.mark.slow
def test_the_printed_option_reads_the_kept_table(store, capsys):
    sql(store.database, NOTES)
    assert run(["build", str(store.directory), "-o", str(store.database)]) == 0
    option = shlex.split(re.search("`(--attach .*)`", capsys.readouterr().err)[1])
    assert run(["query", str(store.database), *option, "--sql", "select * from old.notes"]) == 0
    assert "refund ride 7" in capsys.readouterr().out


@pytest.mark.slow
def test_nothing_is_kept_without_a_loss_or_with_force(store):
    sql(store.database, "analyze")
    sql(store.database, "pragma journal_mode = wal")
    store.commit(5)
    assert store.build(update=True).notes == ()
    sql(store.database, NOTES)
    store.compact_offsets()
    assert store.build(force=True).notes == ()
    assert store.list_files() == ["a.db"]


@pytest.mark.slow
def test_no_file_with_additions_is_replaced(store):
    for number in (1, 2, 3):
        sql(store.database, f"create table notes as select {number}")
        assert ("--force" in store.build().notes[-1]) == (number == 3)
    for number in (4, 5, 6):
        store.compact_offsets()
        store.commit(12)
        store.build()
        sql(store.history, f"create table if not exists notes as select {number}")
    names = ["a.db.kept-1", "a.db.kept-2", "a.db.kept-3", "a.db.history"]
    notes = [sql(store.database.with_name(name), "select * from notes") for name in names]
    assert notes == [[(1,)], [(2,)], [(3,)], [(4,)]]
    assert store.list_files() == sorted(["a.db", *names, "a.db.history-next-1"])


@pytest.mark.slow
def test_a_kept_file_survives_after_an_earlier_one_was_deleted(store):
    for text in ("first", "second"):
        store.add_and_build(f"create table notes as select '{text}'")
    store.database.with_name("a.db.kept-1").unlink()
    store.add_and_build("create table notes as select 'third'")
    assert sql(f"{store.database}.kept-2", "select * from notes") == [("second",)]
    assert sql(f"{store.database}.kept-3", "select * from notes") == [("third",)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "nights",
    [
        [([INDEX], "")],
        [([VIEW, TRIGGER, INDEX], "kept-1"), ([TRIGGER, VIEW, INDEX], ""), ([VIEW], "")],
        [([VIEW], "kept-1"), ([OTHER_VIEW], "kept-2"), ([VIEW], ""), ([OTHER_VIEW], "")],
        [([VIEW], "kept-1"), ([VIEW, TRIGGER], "kept-2")],
        [([VIEW, NOTES], "kept-1"), ([VIEW, NOTES], "kept-2"), ([VIEW], "")],
        [(["alter table topics add owner text"], f"kept-{number}") for number in (1, 2)],
    ],
    ids=["index", "same", "alternating", "one more", "table", "column"],
)
def test_only_rows_and_new_definitions_keep_a_file(store, nights):
    kept = [store.add_and_build(*statements, update=True) for statements, _ in nights]
    assert kept == [suffix for _, suffix in nights]
    assert store.list_files() == ["a.db", *(f"a.db.{suffix}" for suffix in kept if suffix)]


def link_to_database(kept):
    kept.unlink()
    kept.symlink_to("a.db")


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("accident", "suffix"),
    [
        (os.unlink, "kept-1"),
        (lambda kept: sql(kept, "drop view late"), "kept-2"),
        (lambda kept: os.truncate(kept, 5000), "kept-2"),
        (lambda kept: kept.write_text("no database"), "kept-2"),
        (link_to_database, "kept-2"),
    ],
    ids=["deleted", "changed", "truncated", "overwritten", "link"],
)
def test_a_view_is_kept_again_if_its_copy_is_gone(store, accident, suffix):
    store.add_and_build(VIEW)
    accident(store.database.with_name("a.db.kept-1"))
    assert store.add_and_build(VIEW) == suffix
    assert sql(f"{store.database}.{suffix}", "select * from late") == [(1,)]


@pytest.mark.slow
def test_a_kept_file_that_is_consulted_stays_as_it_is(store):
    store.add_and_build("pragma journal_mode = wal", VIEW)
    kept = store.database.with_name("a.db.kept-1")
    before = kept.read_bytes(), kept.stat().st_mtime_ns
    assert store.add_and_build("pragma journal_mode = wal", VIEW) == ""
    assert (kept.read_bytes(), kept.stat().st_mtime_ns) == before
    assert store.list_files() == ["a.db", "a.db.kept-1"]


@pytest.mark.slow
def test_a_history_is_replaced_unless_it_has_the_only_copy_of_a_view(store):
    def lose_commits(*statements):
        store.compact_offsets()
        store.commit(12)
        return store.add_and_build(*statements)

    assert store.add_and_build(VIEW) == "kept-1"
    assert [lose_commits(VIEW, INDEX), lose_commits(VIEW, INDEX)] == ["history", "history"]
    store.database.with_name("a.db.kept-1").unlink()
    assert lose_commits() == "history-next-1"
    assert sql(store.history, "select * from late") == [(1,)]


@pytest.mark.slow
def test_no_trigger_or_index_hinders_the_removal_of_payloads(store):
    store.add_and_build(TRIGGER, payload_bytes=99)
    with closing(sqlite3.connect(store.database)) as connection:
        connection.create_function("decode", 1, repr, deterministic=True)
        connection.execute('create index "by text" on _record_rows (decode(payload))')
    store.compact_offsets()
    assert store.add_and_build(TRIGGER) == "history"
    assert sql(store.history, "select count(payload) from records") == [(0,)]


@pytest.mark.slow
def test_the_history_of_another_log_directory_is_not_replaced(store, tmp_path):
    store.compact_offsets()
    store.build()
    before = store.history.read_bytes()
    (tmp_path / "west").mkdir()
    with closing(Store(tmp_path / "west")) as west:
        west.database = store.database
        west.build(force=True)
        west.compact_offsets()
        assert west.add_and_build() == "history-next-1"
    assert store.history.read_bytes() == before


@pytest.mark.slow
def test_commits_that_are_only_in_a_deleted_segment_are_kept_as_history(store):
    """The next build would not count them, so this is the last chance to keep them."""
    store.close()
    store.build()
    for path in list(store.directory.glob("__consumer_offsets/*.log")):
        path.rename(layout.deleted_file_name(str(path)))
    assert store.add_and_build() == "history"


@pytest.mark.slow
def test_watch_keeps_one_history_and_says_when_it_replaces_it(store):
    lines = []

    def act():
        for last in (12, 24, 36):
            lines.clear()
            store.compact_offsets()
            yield
            kept, now = read_commits(store.history), read_commits(store.database)
            assert kept >= set(range(last - 11, last + 1))
            assert f" has {len(kept - now)} commits that " in lines[0]
            assert ("It replaces the database of 20" in lines[0]) == (last > 12)
            store.commit(12)
            yield

    paths = str(store.directory), str(store.database)
    with pytest.raises(StopIteration):
        watch(*paths, BuildOptions(0), lines.append, act().__next__)
    assert store.list_files() == ["a.db", "a.db.history"]


@pytest.mark.slow
def test_a_loss_in_stages_leaves_the_most_complete_history(store):
    store.compact_offsets()
    store.build()
    store.close()
    shutil.rmtree(store.directory / "__consumer_offsets")
    (note,) = store.build().notes
    assert "and 1 lifecycle record" in note
    assert read_commits(store.history) == set(range(1, 13))


@pytest.mark.slow
def test_equal_revisions_after_a_clean_bootstrap_are_other_commits(store, monkeypatch):
    shutil.rmtree(store.close())
    monkeypatch.setattr("support.topic_epochs.BEGIN", store.now)
    Store(store.directory.parent).close()
    assert "has 12 commits and 1 lifecycle record" in store.build().notes[0]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"payload_bytes": 99}, {"records": "none"}])
def test_a_history_has_no_bytes_that_the_new_build_omits(store, options):
    store.create("people")
    store.storage.publish("people", 0, [Record(key=b"PRIVATE-KEY", payload=b"PRIVATE-TEXT")])
    store.build(payload_bytes=99)
    sql(store.database, "pragma journal_mode = wal")
    store.database.chmod(0o640)
    store.delete("people")
    store.compact_offsets()
    store.build(**options)
    assert store.list_files() == ["a.db", "a.db.history"]
    found = set(re.findall(b"PRIVATE-(KEY|TEXT)", store.history.read_bytes()))
    assert found == (set() if "records" in options else {b"KEY"})
    assert store.history.stat().st_mode & 0o777 == 0o640
    with inspect_db.open(store.history) as history:
        assert len(history.query("offset_history", group="billing").rows) == 12


@contextmanager
def other_program(path):
    """Yield a function that runs SQL in another process, which never closes its connection."""
    code = (
        "import os, sqlite3, sys\nc = sqlite3.connect(sys.argv[1], isolation_level=None)\n"
        "for line in sys.stdin: print(c.execute(line).fetchall(), flush=True)\nos._exit(0)"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", code, path], **pipes) as process:

        def execute(*statements):
            for statement in statements:
                print(statement, file=process.stdin, flush=True)
                assert process.stdout.readline()

        yield execute


@pytest.mark.slow
def test_a_table_that_is_only_in_the_write_ahead_log_survives(store):
    with other_program(store.database) as execute:
        execute("pragma journal_mode = wal", NOTES)
    kept = store.build().kept
    assert store.list_files() == ["a.db", "a.db.kept-1"]
    assert sql(kept, "select * from notes") == NOTE


@pytest.mark.slow
def test_a_transaction_that_commits_after_the_build_survives(store, monkeypatch):
    monkeypatch.setattr(database_files, "LOCK_WAIT_MS", 1)
    with other_program(store.database) as execute:
        execute("pragma journal_mode = wal", "begin", NOTES)
        result = store.build()
        execute("commit")
    assert "another program is writing" in result.notes[0]
    assert sql(result.kept, "select * from notes") == NOTE


@pytest.mark.slow
def test_a_program_that_would_write_into_the_void_gets_a_warning(store):
    with other_program(store.database) as execute:
        execute("pragma journal_mode = wal", "select 1 from build")
        (note,) = store.build().notes
    assert "has the old database open" in note


@pytest.mark.slow
def test_the_transaction_of_a_crashed_program_is_rolled_back(store):
    with other_program(store.database) as execute:
        execute(NOTES, "pragma cache_size = 1", "begin", "update notes set note = zeroblob(999999)")
    assert sql(store.build().kept, "select * from notes") == NOTE


@pytest.mark.slow
def test_without_hard_links_it_is_copied_or_stays(store, monkeypatch):
    def fail(path, _):
        os.stat(path)
        raise OSError(errno.ENOSPC, "No space left on device")

    sql(store.database, NOTES)
    monkeypatch.setattr(os, "link", fail)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(shutil, "copyfile", fail)
        with pytest.raises(BuildError, match=r"is unchanged.*No space left"):
            store.build()
    assert store.list_files() == ["a.db"]
    assert sql(store.build().kept, "select * from notes") == NOTE


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.db.history", "a.db"])
def test_an_interrupted_build_can_be_repeated(store, monkeypatch, name):
    def interrupt(path, target, rename=os.rename):
        if os.path.basename(target) == name:
            raise KeyboardInterrupt
        rename(path, target)

    store.compact_offsets()
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.build()
    assert read_commits(store.build().kept) == set(range(1, 13))
    assert store.list_files() == ["a.db", "a.db.history"]
