"""After any crash in ``cursus repair``, each log is old or whole, and the command finishes."""

import errno
import os
import shutil
from contextlib import nullcontext

import pytest
from support.repairs import (
    ACTIVE,
    FIRST,
    SECOND,
    change,
    forbid_links,
    here,
    made,
    without_child,
    zero_block,
)

from campaigns.crash.harness import read_tree, write_tree
from campaigns.crash.replacing import Killed, Mirror, failing, states_of
from cursus import layout
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import run_repair
from cursus.formats import history
from cursus.storage.disk.durable import Durable

__all__ = ["here", "made"]  # fixtures

pytestmark = pytest.mark.slow

HISTORY = f"log/{layout.RESTORE_HISTORY}"


def read_data(tree, path):
    leaf = tree.get(str(path))
    return leaf and leaf.data


def list_recorded(tree):
    """Return the log of each line that records a repair."""
    lines = (it for _, it in history.decode(read_data(tree, HISTORY) or b"") if it.kind == "repair")
    return [(FIRST, SECOND, ACTIVE)[it.details["offsets"][0][0] // 10] for it in lines]


class Scene:
    """One log has a changed record, one is deleted, and one has a zeroed block."""

    def __init__(self, here):
        self.root, self.copy = here / "disk", str(here / "fresh")
        self.whole = {log: log.read_bytes() for log in (FIRST, SECOND, ACTIVE)}
        change(FIRST, 3)
        SECOND.unlink()
        zero_block(ACTIVE)
        self.root.mkdir()
        os.rename("log", self.root / "log")
        self.start = read_tree(self.root, locks=True)

    def reset_to(self, tree):
        shutil.rmtree(self.root)
        self.root.mkdir()
        write_tree(tree, self.root)

    def run(self, observer=lambda _: None, disk=Durable):
        log, archive = (str(self.root / it) for it in ("log", "archive"))
        with without_child():
            run_repair(Request(log, [self.copy], archive, execute=True), print, disk(observer))

    def count_repaired(self, tree):
        """Also require that nothing is lost."""
        for path, leaf in self.start.items():
            if leaf and not path.endswith(".log") and path != HISTORY:
                assert read_data(tree, path) == leaf.data, f"{path} has changed"
        repaired = [log for log, whole in self.whole.items() if read_data(tree, log) == whole]
        for log in self.whole:
            place = f"archive/{log.relative_to('log')}" if log in repaired else log
            assert read_data(tree, place) == read_data(self.start, log), f"the old {log} is lost"
        recorded = list_recorded(tree)
        assert len(set(recorded)) == len(recorded), "a repair is recorded twice"
        assert set(recorded) <= set(repaired), "a repair is recorded before it is durable"
        return len(repaired)

    def finish(self):
        self.run()
        tree = read_tree(self.root, locks=True)
        assert self.count_repaired(tree) == 3
        added = sorted(path for path in tree.keys() - {*self.start, HISTORY} if tree[path])
        assert added == [*(f"archive/orders/{it.name}" for it in (FIRST, ACTIVE)), str(SECOND)]


@pytest.fixture(params=["link", "copy"])
def scene(request, here, monkeypatch):
    if request.param == "copy":
        forbid_links(monkeypatch)
    return Scene(here)


class MirrorOfSuccesses(Mirror):
    """An observer sees a link before it is tried."""

    def __call__(self, operation):
        if operation.kind != "link" or os.link.__name__ == "link":
            super().__call__(operation)


def test_a_power_cut_at_each_operation_leaves_each_log_old_or_whole(scene, size):
    scene.run(mirror := MirrorOfSuccesses(scene.root))
    states, end = states_of(mirror), len(mirror.system.trace)
    assert {scene.count_repaired(state.tree) for state in states} == {0, 1, 2, 3}
    assert {scene.count_repaired(state.tree) for state in states if state.last == end} == {3}
    unrecorded = (scene.count_repaired(it.tree) - len(list_recorded(it.tree)) for it in states)
    assert set(unrecorded) == {0, 1}
    assert {len(list_recorded(state.tree)) for state in states if state.last == end} == {3}
    for state in states[:: size(5, 1)]:
        scene.reset_to(state.tree)
        scene.finish()


def test_a_run_after_a_kill_trusts_nothing_that_was_not_synced(scene, size):
    scene.run((operations := []).append)
    for at in range(len(operations))[:: -size(4, 1)]:
        scene.reset_to(scene.start)
        mirror = MirrorOfSuccesses(scene.root)
        with pytest.raises(Killed):
            scene.run(failing(at, Killed, mirror))
        killed = len(mirror.system.trace)
        scene.run(mirror)
        for state in states_of(mirror, killed):
            is_at_end = state.last == len(mirror.system.trace) - killed
            assert scene.count_repaired(state.tree) == 3 or not is_at_end


def test_a_full_disk_at_each_operation_stops_the_command_and_a_second_run_finishes(scene, size):
    needing_space = {"create", "write", "mkdir", "link", "rename", "fsync"}
    scene.run((operations := []).append)
    paths = [it.path for it in operations if it.kind in needing_space]
    for at in range(0, len(paths), size(3, 1)):
        scene.reset_to(scene.start)
        full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        only_informs = all(it.endswith(HISTORY) for it in paths[at:])
        with nullcontext() if only_informs else pytest.raises(OSError, match="No space left"):
            scene.run(failing(at, full, kinds=needing_space))
        tree = read_tree(scene.root, locks=True)
        scene.count_repaired(tree)
        assert not [path for path in tree if path.endswith((".tmp", ".compacting"))]
        scene.finish()


@pytest.mark.parametrize("place", ["/disk", "/archive", "/archive/orders", "/log/orders"])
def test_the_invariants_notice_a_missing_sync(scene, place):
    class Careless(Durable):
        def sync_directory(self, path):
            if not path.endswith(place):
                super().sync_directory(path)

    scene.run(mirror := MirrorOfSuccesses(scene.root), Careless)
    end = len(mirror.system.trace)
    with pytest.raises(AssertionError):
        assert all(scene.count_repaired(it.tree) == 3 or it.last < end for it in states_of(mirror))
