"""Damage the files of a log directory at random, for fuzz tests of the inspector."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random

Mutation = Callable[[Random, Path, list[Path]], None]


def _flip(rng: Random, path: Path, _: list[Path]) -> None:
    data = bytearray(path.read_bytes())
    if data:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        path.write_bytes(data)


def _zero(rng: Random, path: Path, _: list[Path]) -> None:
    data = bytearray(path.read_bytes())
    if data:
        position = rng.randrange(len(data))
        size = min(rng.choice([4, 64, 512]), len(data) - position)
        data[position : position + size] = bytes(size)
        path.write_bytes(data)


def _cut(rng: Random, path: Path, _: list[Path]) -> None:
    data = path.read_bytes()
    path.write_bytes(data[: rng.randrange(len(data) + 1)])


def _remove(rng: Random, path: Path, _: list[Path]) -> None:
    path.unlink()


def _append(rng: Random, path: Path, others: list[Path]) -> None:
    data = rng.choice(others).read_bytes()
    start = rng.randrange(len(data) + 1)
    path.write_bytes(path.read_bytes() + data[start : start + rng.choice([3, 50, 5000])])


def _exchange(rng: Random, path: Path, others: list[Path]) -> None:
    other = rng.choice(others)
    ours, theirs = path.read_bytes(), other.read_bytes()
    path.write_bytes(theirs)
    other.write_bytes(ours)


def _copy(rng: Random, path: Path, _: list[Path]) -> None:
    """Copy a segment file to a name with another base offset, as a careless restore might."""
    head, underscore, name = path.name.rpartition("_segment_")
    if underscore:
        base = int(name[:20]) + rng.randrange(1, 30)
        shutil.copyfile(path, path.with_name(f"{head}_segment_{base:020d}{name[20:]}"))


def _delete(rng: Random, path: Path, _: list[Path]) -> None:
    if path.suffix == ".log":
        path.rename(path.with_name(f"{path.name}.deleted"))


_MUTATIONS: tuple[Mutation, ...] = (
    *(_flip, _flip, _zero, _cut, _cut),
    *(_remove, _append, _exchange, _copy, _delete),
)


def damage(rng: Random, log_dir: Path) -> list[str]:
    """Inject one to four faults into ``log_dir``, and return a description of each."""
    descriptions = []
    for _ in range(rng.randint(1, 4)):
        files = sorted(path for path in log_dir.rglob("*") if path.is_file())
        logs = [path for path in files if ".log" in path.name or "journal" in path.name]
        if not logs:
            break
        path = rng.choice(logs if rng.random() < 0.85 else files)
        inject_fault = rng.choice(_MUTATIONS)
        inject_fault(rng, path, logs)
        descriptions.append(f"{inject_fault.__name__} {path.relative_to(log_dir)}")
    return descriptions
