"""Enumerate the disk states that a crash could leave, given the trace of a workload.

The trace lists every write, rename and fsync (``memory.py``). ``harness.py`` checks the states.

The model, event by event of :class:`campaigns.crash.memory.Event`:

* **Files.** ``fsync`` makes the bytes of an inode durable. What was written,
  cut or stamped since then is *pending*: a crash keeps any prefix of it, and of
  the first operation that is not kept, if it is a write, any number of leading
  bytes (a torn write).
* **Zeros.** The length of a file can arrive before its bytes. So the first write
  that is not kept can leave zeros: up to the end of its block, as on ext4, or
  for its whole length, also with the later writes kept behind it.
* **Unwritten blocks.** On ext4, an append can also have its length and its first
  block, while its later blocks read as zeros.
* **A failed fsync.** The kernel may have dropped what it could not write, and calls it
  clean: a crash keeps it or not, as before, but no later fsync makes it durable. What
  comes behind it then stands behind zeros.
* **Names.** ``sync_directory`` makes the names of one directory durable. What
  was created, renamed or removed since then is pending: a crash keeps any
  *subset*, in any combination over the directories. (File systems that log
  their metadata keep a prefix of it; POSIX promises nothing, so the wider set
  is tried.) A rename within a directory is atomic. An ``fsync`` of a file makes
  no name durable.
* **Moments.** A crash comes after any event, so every prefix of the trace is a
  start of states: with everything pending kept, everything lost, and mixtures.
* **Checksum files** are hardly ever synced, so their variants would outnumber all other
  states. They get no states of their own: each state draws what it keeps of them.
  The same holds for the bytes of the history of operations.

Limits, and why they are there:

* Bytes that were durable never change.
* Unwritten blocks are left out where a record or a snapshot stays valid with them.
  Neither has a checksum before its fsync, so the engine serves the zeros (docs/failures.md).
  The other states with unwritten blocks keep all else that is pending.
* Renames between directories are not modelled: the engine has none.
* Modes and times of files are kept or lost with the bytes around them; those
  of directories are not modelled.
"""

import hashlib
import random
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, reduce
from itertools import chain, islice
from typing import Final

from campaigns.crash.memory import ROOT_INODE, Directory, Event, Leaf, Tree
from campaigns.crash.tails import hides_zeros
from cursus import layout
from cursus.formats.history import RESTORE_LINE

_OFFLINE_LINE: Final = re.compile(RESTORE_LINE.pattern + rb'|"kind":"repair"')
#: Pending operations of one file of which every prefix is tried.
LONG: Final = 8
#: Pending name operations of one directory whose subsets are all tried.
ALL_SUBSETS: Final = 4
BLOCK: Final = 4096
#: Each path of a tree with its bytes, or with ``None`` for a directory.
Contents = frozenset[tuple[str, bytes | None]]


def is_checksum_file(path: str) -> bool:
    return path.endswith(".crc")


def is_history(path: str) -> bool:
    return path.endswith(layout.RESTORE_HISTORY)


def is_optional(path: str) -> bool:
    """Does the engine go on if it cannot append to this file, and leave appends unsynced?"""
    return is_checksum_file(path) or is_history(path)


@dataclass(slots=True)
class _File:
    """The durable content of a file, and its pending operations."""

    durable: Leaf = field(default_factory=lambda: Leaf(b""))
    pending: list[Event] = field(default_factory=list)
    #: ``kept[k]``: the file with the first k pending operations.
    kept: list[Leaf] = field(default_factory=list)
    #: So many pending operations were there when an fsync failed.
    dropped: int = 0
    is_drawn: bool = False

    def __post_init__(self) -> None:
        self.kept = [self.durable]

    def add(self, event: Event) -> None:
        self.pending.append(event)
        self.kept.append(_apply(self.kept[-1], event))

    def sync(self) -> None:
        leaf = self.kept[-1]
        if self.dropped:
            leaf = self.durable
            for number, event in enumerate(self.pending):
                if number >= self.dropped or event.kind != "write":
                    leaf = _apply(leaf, event)
        self.durable = leaf
        self.pending, self.dropped = [], 0
        self.kept = [self.durable]

    def sync_failed(self) -> None:
        self.dropped = len(self.pending)

    @property
    def riskiest(self) -> int:
        """The pending operation whose loss harms most: the first, or the last cut of checksums."""
        cuts = (at for at, event in enumerate(self.pending) if event.kind == "truncate")
        return max(cuts, default=0) if self.is_drawn else 0

    def draw(self, rng: random.Random) -> Leaf:
        """Return one of the :meth:`choices`. Only the checksums that are kept can be stale."""
        at = rng.choice([-1, -1, self.riskiest, None])
        return rng.choice(self.choices(rng, 1)) if at is None else self.kept[at]

    def choices(self, rng: random.Random, tears: int) -> list[Leaf]:
        """Everything kept first, nothing kept last, in between prefixes, tears and zeros.

        Of a long row of pending operations (an index is synced seldom) the first
        ones, the last ones and a sample are looked at.
        """
        count = len(self.pending)
        ends: Sequence[int] = range(count + 1)
        if count > LONG:
            chosen = {0, 1, count - 2, count - 1, count, *rng.sample(range(count), 3)}
            ends = sorted(chosen)
        found = [self.kept[end] for end in reversed(ends)]
        for at in ends[:-1]:
            event = self.pending[at]
            if event.kind == "write" and len(event.data) > 1:
                for cut in _cuts(len(event.data), rng, tears):
                    torn = Event("write", position=event.position, data=event.data[:cut])
                    found.insert(-1, _apply(self.kept[at], torn))
            found[-1:-1] = self.list_zeroed(at)
        return found

    def list_zeroed(self, at: int) -> list[Leaf]:
        """The files in which the bytes of this pending write have not arrived, but its length."""
        event, before = self.pending[at], self.kept[at]
        if event.kind != "write":
            return []
        old_size, new_size = len(before.data), len(self.kept[at + 1].data)
        in_block, whole = (
            _apply(before, Event("truncate", position=size))
            for size in (min(new_size, old_size + -old_size % BLOCK), new_size)
        )
        overtaken = reduce(_apply, self.pending[at + 1 :], whole)
        return [leaf for leaf in dict.fromkeys([in_block, whole, overtaken]) if leaf != before]


def _cuts(length: int, rng: random.Random, tears: int) -> list[int]:
    """Choose the lengths at which to tear a write: the extremes, and a sample of the others."""
    edges = {1, 3, 4, 5, length - 1, length // 2}
    edges |= {rng.randrange(1, length) for _ in range(tears)}
    found = sorted(cut for cut in edges if 0 < cut < length)
    return found if len(found) <= tears else sorted(rng.sample(found, tears))


def _apply(leaf: Leaf, event: Event) -> Leaf:
    if event.kind == "write":
        data = leaf.data
        if event.position > len(data):
            data += bytes(event.position - len(data))
        data = data[: event.position] + event.data + data[event.position + len(event.data) :]
        return Leaf(data, leaf.mode, leaf.mtime_ns)
    if event.kind == "truncate":
        data = leaf.data[: event.position]
        return Leaf(data + bytes(event.position - len(data)), leaf.mode, leaf.mtime_ns)
    if event.kind == "chmod":
        return Leaf(leaf.data, event.position, leaf.mtime_ns)
    return Leaf(leaf.data, leaf.mode, event.position)


@dataclass(slots=True)
class _Directory:
    durable: dict[str, int] = field(default_factory=dict)
    pending: list[Event] = field(default_factory=list)

    def names(self, kept: Iterable[int]) -> dict[str, int]:
        """The names when these pending operations, in order, were kept."""
        found = dict(self.durable)
        for at in kept:
            event = self.pending[at]
            if event.kind in {"create", "mkdir"}:
                found[event.name] = event.child
            elif event.kind == "rename":
                found.pop(event.name, None)
                found[event.target] = event.child
            else:
                found.pop(event.name, None)
        return found

    def sync(self) -> None:
        self.durable = self.names(range(len(self.pending)))
        self.pending = []

    def choices(self, rng: random.Random, more: int) -> list[dict[str, int]]:
        """Everything kept first, nothing kept last; prefixes, and other subsets between."""
        varied = self.list_varied()
        count = len(varied)
        subsets: dict[tuple[int, ...], None] = {}
        for k in range(count, -1, -1):
            subsets[tuple(range(k))] = None
        if count <= ALL_SUBSETS:
            for mask in range(1 << count):
                subsets[tuple(at for at in range(count) if mask >> at & 1)] = None
        else:
            for at in range(count):  # each one alone, and all but one
                subsets[(at,)] = None
                subsets[tuple(other for other in range(count) if other != at)] = None
            for _ in range(more):
                mask = rng.getrandbits(count)
                subsets[tuple(at for at in range(count) if mask >> at & 1)] = None
        del subsets[()]
        return [self.names(varied[at] for at in kept) for kept in (*subsets, ())]

    def list_varied(self) -> list[int]:
        """The pending operations, except for those that name a checksum file."""
        return [at for at, event in enumerate(self.pending) if not is_checksum_file(event.name)]

    def add_checksums(self, names: Mapping[str, int], rng: random.Random) -> dict[str, int]:
        """Apply most of the other pending operations to one of the :meth:`choices`."""
        found = dict(names)
        for event in self.pending:
            if is_checksum_file(event.name) and rng.random() < 0.7:
                if event.kind == "create":
                    found.setdefault(event.name, event.child)  # a packed file may have its place
                else:
                    found.pop(event.name, None)
        return found


class Disk:
    """What is durable and what is pending at one moment of a trace."""

    def __init__(self, root: Directory | None = None) -> None:
        """A disk on which everything below ``root`` is durable; an empty one without it."""
        self.files: dict[int, _File] = {}
        self.directories: dict[int, _Directory] = {ROOT_INODE: _Directory()}
        waiting = [root] if root is not None else []
        while waiting:
            here = waiting.pop()
            names = self.directories[here.number] = _Directory()
            for name, found in here.entries.items():
                names.durable[name] = found.number
                if isinstance(found, Directory):
                    waiting.append(found)
                else:
                    self.files[found.number] = _File(
                        Leaf(bytes(found.data), found.mode, found.mtime_ns),
                        is_drawn=is_optional(name),
                    )

    def take(self, event: Event) -> None:
        """Apply one event of the trace."""
        kind = event.kind
        if kind in {"write", "truncate", "chmod", "utime"}:
            self.files[event.inode].add(event)
        elif kind == "fsync":
            self.files[event.inode].sync()
        elif kind == "fsync_failed":
            self.files[event.inode].sync_failed()
        elif kind == "sync_directory":
            self.directories[event.inode].sync()
        elif kind != "mark":
            if kind == "create":
                self.files[event.child] = _File(is_drawn=is_optional(event.name))
            elif kind == "mkdir":
                self.directories[event.child] = _Directory()
            self.directories[event.inode].pending.append(event)

    # -- states ------------------------------------------------------------------------

    def states(self, rng: random.Random, *, tears: int = 2, mixtures: int = 4) -> Iterator[Tree]:
        """Trees that a crash at this moment could leave; the same one may come twice.

        The first one keeps all that is pending, and the second one nothing.
        """
        yield self.tree_without(None)
        yield self._tree(_Choice({}, {}))
        yield from self._draw_checksums(islice(self._choices(rng, tears, mixtures), 2, None), rng)

    def shuffled(self, rng: random.Random) -> Iterator[Tree]:
        """Some of them in random order, each made when it is asked for."""
        choices = list(self._choices(rng, 1, 6))
        rng.shuffle(choices)
        yield from self._draw_checksums(choices, rng)

    def _draw_checksums(self, choices: Iterable[_Choice], other: random.Random) -> Iterator[Tree]:
        """Complete each choice. This takes no number from ``other``, which decides the rest."""
        rng = random.Random(hash(other.getstate()[1]))
        files = {n: it for n, it in self.files.items() if it.pending and it.is_drawn}
        # Drawing is slow, and most choices repeat an earlier state.
        drawn = [{n: it.draw(rng) for n, it in files.items()} for _ in range(3)]
        for choice in choices:
            names = {
                number: it.add_checksums(choice.names.get(number, it.durable), rng)
                for number, it in self.directories.items()
                if it.pending
            }
            yield self._tree(_Choice({**choice.files, **rng.choice(drawn)}, names))

    def list_unwritten_blocks(self) -> Iterator[Tree]:
        """For each file that has grown into a further block, the tree with zeros from there on."""
        for file in self.files.values():
            whole = file.kept[-1]
            block = (len(file.durable.data) // BLOCK + 1) * BLOCK
            if any(whole.data[block:]):
                leaf = replace(whole, data=whole.data[:block].ljust(len(whole.data), b"\0"))
                tree = self.tree_without(None)
                for path, found in tree.items():
                    if found is whole and not hides_zeros(path, leaf.data):
                        yield {**tree, path: leaf}

    def list_losable(self) -> list[Event]:
        """The riskiest pending operation of each file, and each pending operation on a name."""
        in_files = [file.pending[file.riskiest] for file in self.files.values() if file.pending]
        return in_files + [event for it in self.directories.values() for event in it.pending]

    def tree_without(self, lost: Event | None, *, tear: bool = False, zeros: bool = False) -> Tree:
        """The tree that keeps all but one of :meth:`list_losable`.

        A file loses its later operations too. With ``tear``, almost half of a write stays. With
        ``zeros``, the write leaves zeros.
        """
        files = {number: file.kept[-1] for number, file in self.files.items() if file.pending}
        if lost is not None and lost.inode in files:
            file = self.files[lost.inode]
            files[lost.inode] = durable = file.kept[file.riskiest]
            if tear and lost.kind == "write":
                half = replace(lost, data=lost.data[: (len(lost.data) - 1) // 2])
                files[lost.inode] = _apply(durable, half)
            elif zeros:
                files[lost.inode] = next(iter(file.list_zeroed(0)), durable)
        names = {
            number: it.names(at for at, event in enumerate(it.pending) if event is not lost)
            for number, it in self.directories.items()
            if it.pending
        }
        return self._tree(_Choice(files, names))

    def _choices(self, rng: random.Random, tears: int, mixtures: int) -> Iterator[_Choice]:
        """What a crash may leave of everything that is pending, except for checksum files.

        All kept, all lost; each pending object varied on its own, once against a
        background of all kept and once of all lost; ``mixtures`` random ones.
        """
        files = {
            n: f.choices(rng, tears) for n, f in self.files.items() if f.pending and not f.is_drawn
        }
        names = {
            n: d.choices(rng, mixtures) for n, d in self.directories.items() if d.list_varied()
        }
        kept = _Choice({n: c[0] for n, c in files.items()}, {n: c[0] for n, c in names.items()})
        lost = _Choice({n: c[-1] for n, c in files.items()}, {n: c[-1] for n, c in names.items()})
        yield kept
        yield lost
        for number, leaves in files.items():
            for leaf in leaves:
                yield kept.with_file(number, leaf)
                yield lost.with_file(number, leaf)
            # Bytes lost behind names that are kept, and the other way round.
            yield _Choice({**lost.files, number: leaves[0]}, kept.names)
            yield _Choice({**kept.files, number: leaves[-1]}, kept.names)
        for number, choices in names.items():
            for entries in choices:
                yield kept.with_names(number, entries)
                yield lost.with_names(number, entries)
                yield _Choice(lost.files, {**kept.names, number: entries})
        if files or names:
            for _ in range(mixtures):
                yield _Choice(
                    {n: rng.choice(c) for n, c in files.items()},
                    {n: rng.choice(c) for n, c in names.items()},
                )

    def _tree(self, choice: _Choice) -> Tree:
        found: dict[str, Leaf | None] = {}
        waiting = [("", ROOT_INODE)]
        while waiting:
            prefix, number = waiting.pop()
            entries = choice.names.get(number)
            if entries is None:
                entries = self.directories[number].durable
            for name, child in entries.items():
                path = f"{prefix}{name}"
                if child in self.directories:
                    found[path] = None
                    waiting.append((f"{path}/", child))
                else:
                    leaf = choice.files.get(child)
                    found[path] = self.files[child].durable if leaf is None else leaf
        return found


@dataclass(frozen=True, slots=True)
class _Choice:
    """Which pending operations survive a crash. Anything that is not listed was durable."""

    files: Mapping[int, Leaf]
    names: Mapping[int, dict[str, int]]

    def with_file(self, number: int, leaf: Leaf) -> _Choice:
        return _Choice({**self.files, number: leaf}, self.names)

    def with_names(self, number: int, entries: dict[str, int]) -> _Choice:
        return _Choice(self.files, {**self.names, number: entries})


def list_contents(tree: Tree) -> Contents:
    """Equal for trees of equal names and bytes; modes and times do not count."""
    return frozenset([(path, leaf and leaf.data) for path, leaf in tree.items()])


def omit_optional(tree: Tree) -> Tree:
    """Keep only a history that lists a restore or a repair, whose tests check those lines."""
    return {
        path: leaf
        for path, leaf in tree.items()
        if not is_optional(path) or (is_history(path) and leaf and _OFFLINE_LINE.search(leaf.data))
    }


def fingerprint(tree: Tree) -> bytes:
    """A digest of :func:`list_contents`, which is slower to make but cheaper to keep."""
    digest = hashlib.blake2b(digest_size=16)
    for path in sorted(tree):
        leaf = tree[path]
        digest.update(path.encode("utf-8", "surrogateescape"))
        if leaf is None:
            digest.update(b"\0d")
        else:
            digest.update(b"\0f")
            digest.update(_digest(leaf.data))
    return digest.digest()


@lru_cache(maxsize=1 << 16)
def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=16).digest()


@dataclass(slots=True)
class State:
    """One disk state, and the moments (counts of events) at which a crash leaves it.

    A tree may come back: what was made and removed again leaves the one from before.
    So the moments need not be all of those between ``first`` and ``last``.
    """

    tree: Tree
    moments: list[int]

    @property
    def first(self) -> int:
        return self.moments[0]

    @property
    def last(self) -> int:
        return self.moments[-1]


def crash_states(
    trace: Sequence[Event],
    *,
    seed: int,
    disk: Disk | None = None,
    tears: int = 2,
    mixtures: int = 4,
) -> list[State]:
    """Distinct states over all prefixes of ``trace``, in the order of their first moment.

    Moments count events that happened before the crash. ``disk``: where the trace
    begins (it is changed); an empty one if not given.
    """
    rng = random.Random(seed)
    found: dict[Contents, State] = {}
    recent: list[State] = []
    disk = Disk() if disk is None else disk
    for moment in range(len(trace) + 1):
        if moment:
            disk.take(trace[moment - 1])
            if trace[moment - 1].kind == "mark":  # the disk is as it was: so are its states
                for state in recent:
                    state.moments.append(moment)
                continue
        recent = []
        trees = disk.states(rng, tears=tears, mixtures=mixtures)
        for tree in chain(trees, disk.list_unwritten_blocks()):
            key = list_contents(omit_optional(tree))
            state = found.get(key)
            if state is None:
                found[key] = State(tree, [moment])
                recent.append(found[key])
            elif state.last != moment:
                state.moments.append(moment)
                recent.append(state)
    return list(found.values())
