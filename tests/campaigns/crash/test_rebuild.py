"""After any crash in a rebuild by ``cursus repair``, no file is lost, and the command finishes.

The inspector does not write through ``Durable``. So its steps are interrupted as by a kill, and its
finished build counts as durable, which tests/inspector/recovery checks.
"""

import errno
import os
import random
import shutil
from pathlib import Path

import pytest
from support.repairs import SECOND, here, made, make_value, without_child, zero_block

from campaigns.crash.harness import read_tree, write_tree
from campaigns.crash.replacing import Killed, Mirror, failing, states_of
from cursus import layout
from cursus.backup import trees
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import run_repair
from cursus.backup.trees import ReplaceError
from cursus.storage.disk.durable import Durable
from inspect_db.recovery.repair_child import RepairInspector

__all__ = ["here", "made"]  # fixtures

pytestmark = pytest.mark.slow

FOLDER = "archive/rebuild-1"
KEPT = ["damaged", "new-report.json", "new-report.txt", "new-salvage"]


def read_storage(tree, folder):
    others = tuple(f"{folder}/{it}" for it in (layout.GUARD, layout.LOG_DIR_LOCK))
    return {
        path.removeprefix(f"{folder}/"): leaf.data
        for path, leaf in tree.items()
        if leaf and path.startswith(f"{folder}/") and not path.startswith(others)
    }


class Scene:
    """The orders 13 to 17 are zeroed, and in no copy. ``mirrors`` begin anew after each build."""

    def __init__(self, here, monkeypatch):
        self.root, self.mirrors = here / "disk", []
        zero_block(SECOND)
        for index in Path("log").rglob("*.index"):  # fewer files mean fewer states
            index.unlink()
        self.root.mkdir()
        os.rename("log", self.root / "log")
        self.start = read_tree(self.root, locks=True)
        self.old = read_storage(self.start, "log")
        self.reset_to(self.start)
        build = RepairInspector.build

        def build_durably(inspector, new_dir):
            built = build(inspector, new_dir)
            self.mirrors.append(Mirror(self.root))
            return built

        monkeypatch.setattr(RepairInspector, "build", build_durably)

    def reset_to(self, tree):
        for folder, _, _ in os.walk(self.root):
            os.chmod(folder, 0o700)
        shutil.rmtree(self.root)
        self.root.mkdir()
        write_tree(tree, self.root)
        for path in self.root.rglob("*"):  # the model has no times, but a crash keeps them
            os.utime(path, (1.7e9, 1.7e9))
        self.mirrors = [Mirror(self.root)]

    def record(self, operation):
        self.mirrors[-1](operation)

    def run(self, observer=lambda _: None, disk=Durable):
        log, archive = (str(self.root / it) for it in ("log", "archive"))
        request = Request(log, archive=archive, execute=True, accept_loss=True)
        with without_child():
            assert run_repair(request, lambda _: None, disk(observer)) == 0

    def judge(self, tree):
        """Return what a broker would do, and require that nothing is lost."""
        present, archived = read_storage(tree, "log"), read_storage(tree, f"{FOLDER}/damaged")
        for path, data in self.old.items():
            assert data in (present.get(path), archived.get(path)), f"{path} is lost"
        if f"log/{layout.GUARD}/{layout.GUARD_SEGMENT}" in tree:
            return "refuses"
        if present == self.old:
            return "old"
        orders = b"".join(data for path, data in present.items() if path.startswith("orders/"))
        assert [n for n in range(30) if make_value(n) not in orders] == [13, 14, 15, 16, 17]
        assert present.keys() >= {layout.MANIFEST, layout.RESTORE_HISTORY}
        assert present[layout.RESTORE_HISTORY].count(b"restored_at") == 1
        assert (archived, f"{FOLDER}/new" in tree) == (self.old, False)
        return "new"

    def finish(self):
        self.run()
        tree = read_tree(self.root, locks=True)
        assert self.judge(tree) == "new"
        assert not [path for path in tree if layout.GUARD in path]
        assert os.listdir(self.root / "archive") == ["rebuild-1"]
        assert sorted(os.listdir(self.root / FOLDER)) == KEPT


@pytest.fixture(params=["move", pytest.param("copy", marks=pytest.mark.full_size)])
def scene(request, here, monkeypatch):
    monkeypatch.setattr(trees, "can_rename", lambda *_: request.param == "move")
    return Scene(here, monkeypatch)


def sample(items, count):
    return random.Random(1).sample(items, min(count, len(items)))


def test_a_power_cut_at_each_operation_leaves_the_old_the_new_or_a_refusal(scene, size):
    scene.run(scene.record)
    before, after = map(states_of, scene.mirrors)
    ends = [len(it.system.trace) for it in scene.mirrors]
    assert all(FOLDER in it.tree for it in before if it.last == ends[0])
    assert {scene.judge(it.tree) for it in after} == {"old", "refuses", "new"}
    assert {scene.judge(it.tree) for it in after if it.last == ends[1]} == {"new"}
    for state in sample([*before, *after], size(3, 400)):
        scene.reset_to(state.tree)
        scene.finish()


def test_a_run_after_a_kill_at_each_operation_finishes(scene, size):
    scene.run((operations := []).append)
    for at in sample(range(len(operations)), size(2, len(operations))):
        scene.reset_to(scene.start)
        with pytest.raises(Killed):
            scene.run(failing(at, Killed))
        scene.finish()


@pytest.mark.full_size
def test_a_run_after_a_kill_trusts_nothing_that_was_not_synced(scene):
    scene.run((operations := []).append)
    # A kill matters most just before a sync.
    for at in sample([n for n, it in enumerate(operations) if it.kind == "sync_directory"], 15):
        scene.reset_to(scene.start)
        with pytest.raises(Killed):
            scene.run(failing(at, Killed, scene.record))
        first, killed = scene.mirrors[-1], len(scene.mirrors[-1].system.trace)
        scene.run(scene.record)
        for mirror in scene.mirrors[scene.mirrors.index(first) :]:
            since = killed if mirror is first else 0
            end = len(mirror.system.trace) - since if mirror is scene.mirrors[-1] else None
            for state in states_of(mirror, since):
                assert scene.judge(state.tree) == "new" or state.last != end


@pytest.mark.parametrize("scene", ["move"], indirect=True)
def test_a_kill_at_each_step_of_the_inspector_or_of_clearing_its_build(scene, size, monkeypatch):
    states = []

    def keep_state_before(call):
        def keep(*arguments, **options):
            if len(scene.mirrors) == 1:  # until the build ends
                states.append(read_tree(scene.root, locks=True))
            return call(*arguments, **options)

        return keep

    # The second run first clears what the first one has built and archived.
    with pytest.raises(Killed):
        scene.run(failing(0, Killed, kinds={"create"}))
    scene.reset_to(read_tree(scene.root, locks=True))
    with monkeypatch.context() as patch:
        for name in ("mkdir", "rename", "unlink", "rmdir", "fsync"):
            patch.setattr(os, name, keep_state_before(getattr(os, name)))
        scene.run()
    assert any(f"{FOLDER}/new-salvage" in it and f"{FOLDER}/new" not in it for it in states)
    for tree in sample(states, size(3, len(states))):
        assert scene.judge(tree) == "old"
        scene.reset_to(tree)
        scene.finish()


def test_a_full_disk_at_each_operation_stops_the_command_and_a_second_run_finishes(scene, size):
    needing_space = {"create", "write", "mkdir", "link", "rename", "fsync", "truncate"}
    scene.run((operations := []).append)
    count = sum(it.kind in needing_space for it in operations)
    for at in sample(range(count), size(1, count)):
        scene.reset_to(scene.start)
        full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with pytest.raises((OSError, ReplaceError), match="No space left"):
            scene.run(failing(at, full, kinds=needing_space))
        scene.judge(read_tree(scene.root, locks=True))
        scene.finish()
