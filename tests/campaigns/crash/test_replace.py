"""After any crash in ``cursus replace``, no file is lost and no broker starts on a mixture."""

import errno
import json
import os
import random
import shutil

import pytest

from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.harness import read_tree, write_tree
from campaigns.crash.memory import Leaf
from campaigns.crash.replacing import Killed, Mirror, failing, states_of
from cursus import layout
from cursus.backup import trees
from cursus.backup.archive import move_by_copy
from cursus.backup.replace import replacement
from cursus.backup.trees import ReplaceError
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.replay import startup
from cursus.storage.disk.durable import Durable

LITTER = {"lost+found/#1": b"x", "orders/.DS_Store": b"y"}
WAYS = pytest.mark.parametrize("way", ["rename", "copy"])


def written(path, topics):
    """The two directories have files of the same names, so that a mixture could start."""
    with BlockingRuntime.start(str(path)) as runtime:
        for topic, payload in topics.items():
            runtime.storage.create_topic(topic, {"partitions": 1})
            runtime.storage.publish(topic, 0, [Record(payload=payload)])
    # A broker creates these again. Fewer files mean fewer states.
    for found in path.rglob("*.index"):
        found.unlink()
    return read_tree(path)


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    root = tmp_path_factory.mktemp("replace")
    old = written(root / "old", {"orders": b"old", "mails": b"old"})
    new = written(root / "new", {"orders": b"new", "bills": b"new"})
    old |= {"lost+found": None, layout.LOG_DIR_LOCK: Leaf(b"")}
    old |= {path: Leaf(data) for path, data in LITTER.items()}
    tree = {"log": None, "source": None}
    return (
        tree
        | {f"log/{p}": it for p, it in old.items()}
        | {f"source/{p}": it for p, it in new.items()}
    )


class Scene:
    def __init__(self, root, start, source=True):
        self.root, self.start, self.source = root, start, source
        self.old = storage(start, "log")
        self.new = storage(start, "source") if source else {}

    def reset_to(self, tree):
        for folder, _, _ in os.walk(self.root):
            os.chmod(folder, 0o700)
        shutil.rmtree(self.root, ignore_errors=True)
        self.root.mkdir()
        write_tree(tree, self.root)

    def run(self, observer=lambda _: None, disk=Durable):
        log, source, archive = (str(self.root / it) for it in ("log", "source", "archive"))
        with replacement(log, source if self.source else None, archive, disk=disk(observer)) as it:
            it.execute()

    def judge(self, tree):
        """Return what a broker would do."""
        here, archived = storage(tree, "log"), storage(tree, "archive")
        for path, data in self.old.items():
            assert data in (here.get(path), archived.get(path)), f"{path} is lost"
        assert storage(tree, "source") == storage(self.start, "source")
        if f"archive/{layout.GUARD}/{layout.GUARD_SEGMENT}" not in tree:
            assert archived in ({}, self.old), "a part of the archive looks whole"
        if f"log/{layout.GUARD}/{layout.GUARD_SEGMENT}" not in tree:
            assert here in (self.old, self.new), "a mixture has no guard"
            assert count_restores(tree) == (self.source and here == self.new)
            return "old" if here == self.old else "new"
        return "refuses"

    def finish(self):
        self.run()
        tree = read_tree(self.root, locks=True)
        assert (storage(tree, "log"), storage(tree, "archive")) == (self.new, self.old)
        assert not [path for path in tree if layout.GUARD in path]
        assert count_restores(tree) == self.source
        assert {path: tree[f"log/{path}"].data for path in LITTER} == LITTER


def below(tree, folder):
    return {p[len(folder) + 1 :]: it for p, it in tree.items() if p.startswith(f"{folder}/")}


def count_restores(tree):
    leaf = tree.get(f"log/{layout.RESTORE_HISTORY}")
    return sum("restored_at" in json.loads(it) for it in leaf.data.splitlines()) if leaf else 0


def storage(tree, folder):
    others = layout.GUARD, layout.LOG_DIR_LOCK, layout.RESTORE_HISTORY
    return {
        path: leaf.data
        for path, leaf in below(tree, folder).items()
        if leaf and path not in LITTER and not path.startswith(others)
    }


@pytest.fixture
def scene(tmp_path, start, way, monkeypatch):
    monkeypatch.setattr(trees, "can_rename", lambda *_: way == "rename")
    monkeypatch.setattr(os, "fsync", lambda _: None)  # the model decides what is durable
    found = Scene(tmp_path / "disk", start)
    found.reset_to(start)
    yield found
    found.reset_to({})


@WAYS
@pytest.mark.parametrize("source", [True, pytest.param(False, marks=pytest.mark.full_size)])
def test_a_power_cut_leaves_the_old_the_new_or_a_refusal(scene, start, source, size):
    scene = Scene(scene.root, start, source)
    scene.run(mirror := Mirror(scene.root))
    states = states_of(mirror)
    assert {scene.judge(state.tree) for state in states} == {"old", "refuses", "new"}
    end = len(mirror.system.trace)
    assert {scene.judge(state.tree) for state in states if state.last == end} == {"new"}
    for state in random.Random(1).sample(states, min(size(6, 120), len(states))):
        plan = startup.plan(MemoryEvidence(below(state.tree, "log"), log_dir=f"{scene.root}/log"))
        if scene.judge(state.tree) == "refuses":
            assert plan.first_refusal.code == "replace_interrupted"
            assert plan.first_refusal.detail["command"] == (
                f"cursus replace --log-dir {scene.root}/log"
                + f" --with {scene.root}/source" * source
                + f" --archive {scene.root}/archive --execute"
            )
        else:
            assert plan.verdict in {"starts_clean", "starts_with_repairs"}
        scene.reset_to(state.tree)
        scene.finish()


@WAYS
@pytest.mark.sample(every=2)
def test_a_run_after_a_kill_trusts_nothing_that_was_not_synced(scene, start, size):
    scene.run((operations := []).append)
    # A kill matters most just before a sync.
    syncs = [n for n, it in enumerate(operations) if it.kind == "sync_directory"]
    for at in random.Random(1).sample(syncs, min(size(1, 15), len(syncs))):
        scene.reset_to(start)
        mirror = Mirror(scene.root)
        with pytest.raises(Killed):
            scene.run(failing(at, Killed, mirror))
        killed = len(mirror.system.trace)
        scene.run(mirror)
        for state in states_of(mirror, killed):
            served = scene.judge(state.tree)
            assert served == "new" or state.last < len(mirror.system.trace) - killed


@WAYS
@pytest.mark.sample(every=2)
def test_a_full_disk_stops_the_command_and_a_second_run_finishes(scene, start, size):
    needing_space = {"create", "write", "mkdir", "rename", "fsync", "truncate"}
    scene.run((operations := []).append)
    for at in range(0, sum(it.kind in needing_space for it in operations), size(17, 1)):
        scene.reset_to(start)
        full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with pytest.raises(ReplaceError, match="No space left"):
            scene.run(failing(at, full, kinds=needing_space))
        scene.judge(read_tree(scene.root, locks=True))
        scene.finish()


@WAYS
@pytest.mark.parametrize("place", ["/archive", "/log", layout.GUARD, "/log/orders", "/disk"])
@pytest.mark.sample(every=10)
def test_the_invariants_notice_a_missing_sync(scene, place, way):
    class Careless(Durable):
        def sync_directory(self, path):
            if not path.endswith(place):
                super().sync_directory(path)

    scene.run(mirror := Mirror(scene.root), Careless)
    end = len(mirror.system.trace)
    with pytest.raises(AssertionError):
        assert all(scene.judge(it.tree) == "new" or it.last < end for it in states_of(mirror))


@pytest.mark.parametrize("way", ["copy"])
def test_the_copy_of_an_orphan_loses_no_file(scene, start):
    paths = str(scene.root / "log/orders"), str(scene.root / "archive")
    before = {path: leaf.data for path, leaf in below(start, "log/orders").items()}
    move_by_copy(*paths, dry_run=False, disk=Durable(mirror := Mirror(scene.root)))
    for state in states_of(mirror):
        for path, data in before.items():
            leaves = (state.tree.get(f"{it}/{path}") for it in ("log/orders", "archive"))
            assert data in [leaf.data for leaf in leaves if leaf]
        scene.reset_to(state.tree)
        if "log/orders" in state.tree:
            move_by_copy(*paths, dry_run=False)
        assert {p: it.data for p, it in read_tree(scene.root / "archive").items()} == before
        assert not os.path.exists(paths[0])
