"""A database of an incremental archive answers from the files in it, and refuses the rest."""

import html
import os
import shutil
import subprocess
import time
from functools import cache

import pytest
from support import database_help as help_
from support.browse_help import Site
from support.sent_evidence import run_inspector

import inspect_db
from inspect_db.failure import Failure

pytestmark = pytest.mark.skipif(shutil.which("tar") is None, reason="needs GNU tar")

REFUSAL = (
    "This database was built from an incremental archive, so it does not include {}. "
    "Build one from the whole log directory."
)
#: The files that have changed since the full archive, besides those of the topic ``parcels``.
CHANGED = {
    "nothing else": (),
    "manifest": ("__topic_metadata.json",),
    "journal": ("__transaction_state.journal",),
    "all commits": ("__consumer_offsets/*",),
    "some commits": ("__consumer_offsets/partition_[01]*",),
}


@cache
def database(changed):
    """The log directory has 4 parcels, the groups readers and gone, and the transaction pay."""
    folder = help_.temporary_folder("cursus-incremental-")
    data = shutil.copytree(help_.log_dir("written-by-0.2.0"), folder / "data")
    tar = ["tar", "--sparse", "--listed-incremental=state", "-cf"]
    time.sleep(0.05)  # tar compares with the change time, whose clock ticks coarsely
    subprocess.run([*tar, "full.tar", "data"], cwd=folder, check=True)
    time.sleep(0.05)
    for pattern in ("parcels/*", *CHANGED[changed]):
        for path in data.glob(pattern):
            os.utime(path)
    subprocess.run([*tar, "next.tar", "data"], cwd=folder, check=True)
    inspect_db.build(folder / "next.tar", folder / "next.db")
    return folder / "next.db"


@pytest.mark.parametrize(
    ("changed", "table"),
    [
        ("nothing else", "consumer_groups"),
        ("nothing else", "consumer_lag"),
        ("nothing else", "offset_history"),
        ("nothing else", "transactions"),
        ("nothing else", "journal_frames"),
        ("nothing else", "staged_offsets"),
        ("nothing else", "orphan_directories"),
        ("some commits", "consumer_groups"),
        ("some commits", "committed_offsets"),
        ("all commits", "transactions"),
        ("all commits", "events"),
        ("journal", "consumer_groups"),
        ("manifest", "orphan_contents"),
    ],
)
def test_a_table_whose_files_are_left_out_is_refused(changed, table):
    with inspect_db.open(database(changed)) as opened, pytest.raises(Failure) as refusal:
        opened.sql(f"select count(*) from {table}")
    assert str(refusal.value) == REFUSAL.format("this data")


@pytest.mark.parametrize(
    ("changed", "sql", "rows"),
    [
        ("nothing else", "select count(*) from records", [(4,)]),
        ("nothing else", "select count(*) from committed_records", [(4,)]),
        ("nothing else", "select certainty from incomplete_transactions", [("unknown",)]),
        ("nothing else", "select distinct state from topics", [("unknown",)]),
        ("manifest", "select declared, state from topics where topic = 'parcels'", [(1, "live")]),
        ("manifest", "select count(*) from orphan_directories", [(0,)]),
        ("journal", "select transactional_id from transactions", [("pay",)]),
        ("all commits", "select group_name from consumer_groups", [("gone",), ("readers",)]),
        ("some commits", "select distinct group_name from offset_history", [("readers",)]),
        ("some commits", "select max(group_name) from lifecycle_records", [("readers",)]),
    ],
)
def test_a_table_whose_files_are_in_the_archive_has_their_rows(changed, sql, rows):
    with inspect_db.open(database(changed)) as opened:
        assert opened.sql(sql).rows == rows


def test_no_topic_is_an_orphan_because_the_manifest_is_left_out():
    with inspect_db.open(database("nothing else")) as opened:
        assert "orphan" not in " ".join(opened.sql("select * from committed_records").notes)
        with pytest.raises(Failure) as refusal:
            opened.sql("select count(*) from topics where declared = 0")
    assert str(refusal.value) == REFUSAL.format("values for the column declared")


def test_the_browser_does_not_say_that_there_are_no_groups():
    site = Site({"db": database("nothing else")})
    assert site.refusal("db", "select count(*) from consumer_groups") == REFUSAL.format("this data")
    for page in ("groups", "transactions"):
        assert REFUSAL.format("this data") in html.unescape(site.get(f"/-/cursus/db/{page}").text)


def test_an_export_says_that_it_lacks_the_groups(tmp_path, capsys):
    run_inspector(capsys, "export", database("nothing else").with_suffix(".tar"), "-o", tmp_path)
    sql = "select lacks from exports where table_name = 'consumer_groups'"
    _, out, _ = run_inspector(capsys, "fleet", "query", tmp_path, "--csv", "--sql", sql)
    assert out.splitlines() == ["lacks", "all rows: built from an incremental archive"]


def test_a_partition_that_is_left_out_is_not_called_missing():
    site = Site({"db": database("manifest")})
    assert site.rows("db", "select topic from topics where declared order by 1")[1] == ["carts"]
    assert "Orphaned and missing directories" not in site.page("/-/cursus/db")
    refusal = site.refusal("db", "select topic from topics where missing_partitions > 0")
    assert refusal == REFUSAL.format("values for the column missing_partitions")
