"""Find out what a power failure could still undo, at each step of code that writes real files.

A path is *unsynced* if it has changed since its last fsync. A file changes with its size or time,
and a directory with the names in it. A new mode or owner alone is listed as ``PATH (mode)``::

    watch = SyncWatch(tmp_path, monkeypatch)
    save(tmp_path / "report")
    assert watch.unsynced_before("rename", "report") == {"."}    # only the temporary name
    assert watch.unsynced() == set()

This needs no ``Durable``, so it also serves the commands that call ``sync_to_disk`` themselves.
"""

import os
import stat
from contextlib import suppress
from fnmatch import fnmatchcase


class SyncWatch:
    """Paths are relative to ``root``. Everything in it counts as durable at the start."""

    def __init__(self, root, monkeypatch):
        self._root = os.path.realpath(root)
        self._synced = dict(map(_read_state, self._list_paths()))
        self._steps = []
        monkeypatch.setattr(os, "fsync", self._fsync)
        for name in ("rename", "replace"):
            self._watch_calls(monkeypatch, name, "rename", lambda _, target, **__: target)
        for name in ("unlink", "rmdir", "mkdir"):
            self._watch_calls(monkeypatch, name, name, lambda path, *_, **__: path)
        self._watch_calls(
            monkeypatch, "open", "create", lambda path, flags, *_, **__: flags & os.O_CREAT and path
        )

    def unsynced(self, pattern="*"):
        """Return the paths that match ``pattern``, and are unsynced now."""
        found = set()
        for path in self._list_paths():
            with suppress(FileNotFoundError):  # another thread is at work
                inode, (content, mode) = _read_state(path)
                synced_content, synced_mode = self._synced.get(inode, (None, None))
                name = os.path.relpath(path, self._root)
                if content != synced_content:
                    found.add(name)
                elif mode != synced_mode:
                    found.add(f"{name} (mode)")
        return {path for path in found if fnmatchcase(path, pattern)}

    def unsynced_before(self, action, path, pattern="*"):
        """Return what was unsynced when such a step first began. A rename has its new path."""
        for step_action, step_path, unsynced in self._steps:
            if step_action == action and fnmatchcase(step_path, path):
                return {it for it in unsynced if fnmatchcase(it, pattern)}
        raise AssertionError(f"no {action} of {path} in {[step[:2] for step in self._steps]}")

    def forget_steps(self):
        """Begin again, as after a kill: what was unsynced stays unsynced."""
        self._steps.clear()

    def _fsync(self, descriptor):
        inode, state = _read_state(descriptor)
        self._synced[inode] = state

    def _watch_calls(self, monkeypatch, name, action, find_path):
        real = getattr(os, name)

        def call(*arguments, **options):
            if path := find_path(*arguments, **options):
                self._steps.append((action, os.path.relpath(path, self._root), self.unsynced()))
            return real(*arguments, **options)

        monkeypatch.setattr(os, name, call)

    def _list_paths(self):
        for folder, _, files in os.walk(self._root):
            yield from (folder, *(os.path.join(folder, name) for name in files))


def _read_state(path):
    status = os.stat(path)
    if stat.S_ISDIR(status.st_mode):
        with os.scandir(path) as entries:
            content = {entry.name: entry.inode() for entry in entries}
    else:
        content = (status.st_size, status.st_mtime_ns)
    return status.st_ino, (content, (status.st_mode, status.st_uid))
