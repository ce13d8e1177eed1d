"""The comparison with a backup reads payloads from the evidence, and gives usable advice."""

import shutil

import pytest
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from inspect_db.datasette.databases import PLUGIN

PAGE = "/-/cursus/a/compare"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """``a`` differs from its backup ``b`` in the last byte of the payload at offset 2."""
    folder = tmp_path_factory.mktemp("payloads")
    world = World(folder / "a")
    world.create("orders")
    world.send("orders", 0, 3)
    shutil.copytree(world.close(), folder / "b")
    ((_, path),) = world.segments("orders", 0)
    path.write_bytes(b"xy".join(path.read_bytes().rsplit(b"xx", 1)))
    inspect_db.build(folder / "a", folder / "a.db", jobs=1)
    for name, payload_bytes in (("whole", 200), ("short", 10), ("bare", 0)):
        inspect_db.build(folder / "b", folder / f"{name}.db", payload_bytes=payload_bytes, jobs=1)
    return folder


def serve(folder, backup, evidence):
    config = {"compare_with": "b"} | ({"evidence": str(folder / evidence)} if evidence else {})
    return Site(
        {"a": folder / "a.db", "b": folder / f"{backup}.db"},
        metadata={"plugins": {PLUGIN: config}},
    )


def test_the_evidence_shows_which_payload_has_changed(folder):
    site = serve(folder, "whole", evidence="a")
    assert "orders/0 gets other content in 1 record: offset 2" in site.page(PAGE)
    assert site.json(f"{PAGE}.json")["not_compared"] == []


@pytest.mark.parametrize(
    ("backup", "evidence", "advice"),
    [
        ("whole", None, "start the server with --evidence LOG_DIR, or serve a database from"),
        ("whole", "b", "was changed since the database was built"),
        ("short", "a", "build the database of the backup again with `inspect-db build"),
        ("bare", None, "build both databases again with `inspect-db build"),
    ],
)
def test_the_advice_names_the_side_that_has_no_payloads(backup, evidence, advice, folder):
    site = serve(folder, backup, evidence)
    assert advice in " ".join(site.json(f"{PAGE}.json")["not_compared"])
    page = site.page(PAGE)
    assert "differs from the backup. Not everything could be compared." in page
    assert "name the log directory" not in page
    assert "other content in 1 record" not in page
