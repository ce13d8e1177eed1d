"""Find out what a power failure could still undo, at each step of code that writes real files.

A path is *unsynced* if it has changed since its last fsync. A file changes with its bytes, and
a directory with its names. A new mode, owner or time alone is listed as ``PATH (attributes)``::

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
        self._real_pwrite, self._real_write = os.pwrite, os.write
        monkeypatch.setattr(os, "fsync", self._fsync)
        monkeypatch.setattr(os, "pwrite", self._pwrite)
        monkeypatch.setattr(os, "write", self._write)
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
                inode, (content, attributes) = _read_state(path)
                synced_content, synced_attributes = self._synced.get(inode, (None, None))
                name = path[len(self._root) + 1 :] or "."
                if content != synced_content:
                    found.add(name)
                elif attributes != synced_attributes:
                    found.add(f"{name} (attributes)")
        return {path for path in found if fnmatchcase(path, pattern)}

    def unsynced_before(self, action, path, pattern="*"):
        """Return the paths that match ``pattern``, and were unsynced before the first such step.

        ``action`` is "create", "write", "rename", "unlink", "mkdir" or "rmdir". ``path`` is a
        pattern too, and means the new path of a rename.
        """
        for step_action, step_path, unsynced in self._steps:
            if step_action == action and fnmatchcase(step_path, path):
                return {it for it in unsynced if fnmatchcase(it, pattern)}
        raise AssertionError(f"no {action} of {path} in {[step[:2] for step in self._steps]}")

    def forget_steps(self):
        """Forget the steps so far. What is unsynced stays unsynced, as after a kill."""
        self._steps.clear()

    def _fsync(self, descriptor):
        inode, state = _read_state(descriptor)
        self._synced[inode] = state

    def _pwrite(self, descriptor, data, position):
        self._add_step("write", os.readlink(f"/proc/self/fd/{descriptor}"))
        self._synced.pop(os.fstat(descriptor).st_ino, None)  # its size may stay the same
        return self._real_pwrite(descriptor, data, position)

    def _write(self, descriptor, data):
        if stat.S_ISREG(os.fstat(descriptor).st_mode):  # and not the pipe that wakes a loop
            self._add_step("write", os.readlink(f"/proc/self/fd/{descriptor}"))
        return self._real_write(descriptor, data)

    def _add_step(self, action, path):
        self._steps.append((action, os.path.relpath(path, self._root), self.unsynced()))

    def _watch_calls(self, monkeypatch, name, action, find_path):
        real = getattr(os, name)

        def call(*arguments, **options):
            if path := find_path(*arguments, **options):
                self._add_step(action, path)
            return real(*arguments, **options)

        monkeypatch.setattr(os, name, call)

    def _list_paths(self):
        for folder, _, files in os.walk(self._root):
            yield from (folder, *(os.path.join(folder, name) for name in files))


def _read_state(path):
    status = os.stat(path)
    attributes = (status.st_mode, status.st_uid)
    if not stat.S_ISDIR(status.st_mode):
        return status.st_ino, (status.st_size, (*attributes, status.st_mtime_ns))
    with os.scandir(path) as entries:
        return status.st_ino, ({entry.name: entry.inode() for entry in entries}, attributes)
