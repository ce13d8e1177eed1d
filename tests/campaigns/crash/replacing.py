"""Record the file operations of ``cursus replace`` or ``cursus repair``, to simulate crashes.

The command runs on real files. Each of its operations is repeated on a file system in memory, whose
trace gives the states that a power cut could leave.
"""

import os
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

from campaigns.crash.harness import read_tree
from campaigns.crash.memory import ROOT, Event, MemoryFileSystem, Tree
from campaigns.crash.model import Disk, crash_states
from cursus.storage.disk.durable import Operation


class Mirror:
    """An observer for ``Durable``. Everything below ``root`` is durable at the start."""

    def __init__(self, root: Path) -> None:
        self._root = str(root)
        self._start = read_tree(root, locks=True)
        self.system = MemoryFileSystem(self._start)

    def disk(self) -> Disk:
        return MovingDisk(MemoryFileSystem(self._start).root)

    def __call__(self, operation: Operation) -> None:
        system, kind = self.system, operation.kind
        path = ROOT + operation.path.removeprefix(self._root)
        if kind == "write":
            system.open(path)._write(operation.position, operation.data)
        elif kind == "truncate":
            system.open(path).truncate(operation.position)
        elif kind == "fsync":
            system.open(path).fsync()
        elif kind == "rename":
            self._rename(path, ROOT + operation.target.removeprefix(self._root))
        elif kind == "link":
            self._link(path, ROOT + operation.target.removeprefix(self._root))
        elif kind == "rmdir":
            with suppress(OSError):  # the real one fails too
                system.remove_directory(path)
        elif kind not in {"chmod", "chown", "utime"}:
            getattr(system, {"mkdir": "make_directory"}.get(kind, kind))(path)

    def _link(self, path: str, target: str) -> None:
        (old, name), (new, new_name) = self.system._parent(path), self.system._parent(target)
        file = new.entries[new_name] = old.entries[name]
        self.system.trace.append(Event("link", new.number, new_name, child=file.number))

    def _rename(self, path: str, target: str) -> None:
        if os.path.dirname(path) == os.path.dirname(target):
            self.system.rename(path, target)
            return
        (old, name), (new, new_name) = self.system._parent(path), self.system._parent(target)
        moved = new.entries[new_name] = old.entries.pop(name)
        link = Event("create", new.number, new_name, child=moved.number)
        self.system.trace.append(Event("move", old.number, name, mark=link))


class MovingDisk(Disk):
    """Adds hard links, and renames between directories.

    Such a rename is kept or lost whole, as with a journal. A sync of either directory makes it
    durable, but not the name of the other directory.
    """

    def __init__(self, root) -> None:
        super().__init__(root)
        self._moves: list[Event] = []

    def take(self, event: Event) -> None:
        if event.kind == "link":
            self.directories[event.inode].pending.append(replace(event, kind="create"))
            return
        if event.kind == "move":
            self._moves.append(event)
            self.directories[event.mark.inode].pending.append(event.mark)
            self.directories[event.inode].pending.append(Event("unlink", event.inode, event.name))
            return
        if event.kind == "sync_directory":
            for move in [it for it in self._moves if event.inode in {it.inode, it.mark.inode}]:
                self._moves.remove(move)
                self.directories[move.mark.inode].durable[move.mark.name] = move.mark.child
                if self.directories[move.inode].durable.get(move.name) == move.mark.child:
                    del self.directories[move.inode].durable[move.name]
        super().take(event)

    def _tree(self, choice) -> Tree:
        names = {n: dict(choice.names.get(n, it.durable)) for n, it in self.directories.items()}
        for move in self._moves:
            old, link = names[move.inode], move.mark
            if names[link.inode].get(link.name) != link.child:
                old[move.name] = link.child
            elif old.get(move.name) == link.child:
                del old[move.name]
        return super()._tree(replace(choice, names=names))


class Killed(BaseException):
    pass


def states_of(mirror, since=0):
    disk, trace = mirror.disk(), mirror.system.trace
    for event in trace[:since]:
        disk.take(event)
    return crash_states(trace[since:], seed=1, disk=disk, tears=1, mixtures=2)


def failing(at, error, then=lambda _: None, kinds=None):
    """An observer that fails from the operation ``at`` on."""
    numbers = count()

    def observe(operation):
        if (kinds is None or operation.kind in kinds) and next(numbers) >= at:
            raise error
        then(operation)

    return observe
