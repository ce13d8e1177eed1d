"""Compare the output of two commits for the same log directories.

    python tools/compare_commits.py 8a1d6e4                 compare HEAD with commit 8a1d6e4
    python tools/compare_commits.py 8a1d6e4 HEAD --allowed tools/allowed_differences.txt

The commands of both commits examine all fixtures and golden vectors, and thousands of generated,
damaged directories. The tool compares their output, their exit codes, and the digests of databases.
It prints each kind of difference with the number of directories in which it occurs. The most
frequent kind comes first.

The file of allowed differences has one kind on each line, in the form in which this tool prints it.
``*`` matches any text, and ``#`` begins a comment. The exit code is 1 if there is a difference that
is not allowed. Lines of the file that match no difference are printed, too.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import zip_longest
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests"))

from compare_worker import read, write
from contradictions import encoding, scene

ROOT: Final = Path(__file__).resolve().parent.parent
GOLDEN: Final = ROOT / "fixtures" / "golden"
VECTORS_AS_OF: Final = "2026-10-01T00:00:00Z"
#: Only fixtures with fewer bytes than this are used to generate damaged directories.
SAMPLE_BYTES: Final = 30_000
#: Members of a JSON object that identify the object in a list.
NAMES: Final = ("code", "kind", "step", "name", "path", "topic")
WHERE: Final = ("path", "position")
#: Commands whose text output has the same content as the JSON output of another command. The text
#: is compared only if the JSON is equal. Differences in whitespace are ignored.
IN_WORDS: Final = {"verdict": "verdict --json"}
DIGEST: Final = re.compile(r"\b[0-9a-f]{64}\b")


# -- directories ---------------------------------------------------------------------------


def prepare(target: Path) -> list[tuple[str, str, str]]:
    """Write the log directories. Return the name, path and startup time of each."""
    from inspect_db import fixtures

    found = []
    for fixture in fixtures.find(ROOT / "fixtures"):
        path = fixtures.materialise(fixture, target / fixture.name)
        found.append((fixture.name, str(path), fixture.case["as_of"]))
    for name, files in vectors():
        path = target / str(len(found))  # the path is short, so that no output line is wrapped
        write(files, path)
        found.append((name, str(path), VECTORS_AS_OF))
    return found


def vectors() -> Iterator[tuple[str, dict[str, bytes | None]]]:
    """The files of a log directory for each golden vector."""

    for case in sorted((GOLDEN / "segments" / "logs").glob("*/*")):
        if case.is_dir():
            yield f"segments/{case.parent.name}/{case.name}", read(case)
    nothing = encoding.manifest([])
    for path in sorted((GOLDEN / "journal").glob("*.journal")):
        files = {encoding.MANIFEST: nothing, encoding.JOURNAL: path.read_bytes()}
        yield f"journal/{path.stem}", files
    known = json.loads((GOLDEN / "manifest" / "vectors.json").read_text("utf-8"))
    for item in known["manifest_reads"]:
        if "text" in item:
            yield f"manifest/{item['name']}", {encoding.MANIFEST: item["text"].encode()}
    for item in known["log_directories"]:
        yield f"manifest/directory/{item['name']}", _tree(item["tree"])
    known = json.loads((GOLDEN / "consumer-metadata" / "vectors.json").read_text("utf-8"))
    for item in known["replay"]:
        yield f"consumer-metadata/{item['name']}", _consumer_log(item)


def _tree(entries: Sequence[Mapping[str, Any]]) -> dict[str, bytes | None]:
    found: dict[str, bytes | None] = {}
    for entry in entries:
        if entry["type"] == "dir":
            found[entry["path"]] = None
        elif "blob" in entry:
            found[entry["path"]] = (GOLDEN / "manifest" / "blobs" / entry["blob"]).read_bytes()
        elif entry["type"] == "file":
            found[entry["path"]] = entry["text"].encode()
    return found


def _consumer_log(vector: Mapping[str, Any]) -> dict[str, bytes | None]:

    count = max(4, vector.get("existing_partition_count") or 0)
    topic = {"name": encoding.INTERNAL, "partitions": count, "cleanup": "compact"}
    files: dict[str, bytes | None] = {encoding.MANIFEST: encoding.manifest([topic])}
    logs: dict[int, list[tuple[int, bytes]]] = {partition: [] for partition in range(count)}
    for item in vector.get("records", ()):
        record = encoding.Record(item["payload"].encode(), item["key"].encode())
        log = logs.setdefault(item["partition"], [])
        offset = item.get("offset", log[-1][0] + 1 if log else 0)
        log.append((offset, encoding.frame(encoding.INTERNAL, item["partition"], offset, record)))
    for partition, log in logs.items():
        base = log[0][0] if log else 0
        path = scene.segment((encoding.INTERNAL, partition), base)
        files[path] = b"".join(data for _, data in log)
    return files


# -- two commits ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Checkout:
    """A commit in a temporary worktree, and the processes that run its commands."""

    name: str
    path: Path
    running: tuple[subprocess.Popen[bytes], ...]
    answers: tuple[Path, ...]


def check_out(commit: str, path: Path) -> None:
    subprocess.run(
        ["git", "-C", str(ROOT), "worktree", "add", "--quiet", "--detach", str(path), commit],
        check=True,
    )


def ask(commit: str, path: Path, task: Mapping[str, Any], jobs: int) -> Checkout:
    """Start ``jobs`` processes that run the commands of one commit."""
    running, answers = [], []
    search = os.pathsep.join([str(path), str(ROOT / "tests")])
    for part in range(jobs):
        own = path.parent / f"{path.name}-{part}"
        own.mkdir()
        answers.append(own / "answers")
        told = {"part": part, "parts": jobs, "root": str(own), "answers": str(answers[-1])}
        (own / "task").write_text(json.dumps({**task, **told}), "utf-8")
        command = [sys.executable, str(ROOT / "tools" / "compare_worker.py"), str(own / "task")]
        environment = {**os.environ, "PYTHONPATH": search, "COLUMNS": "100"}
        running.append(subprocess.Popen(command, env=environment, cwd=path))
    return Checkout(commit, path, tuple(running), tuple(answers))


def answers(checkout: Checkout) -> Iterator[dict[str, Any]]:
    for path in checkout.answers:
        with open(path, encoding="utf-8") as lines:
            yield from map(json.loads, lines)


# -- differences -----------------------------------------------------------------------------


@dataclass(slots=True)
class Kind:
    """A kind of difference, an example of it, and the directories in which it occurs."""

    subjects: set[str] = field(default_factory=set)
    example: str = ""


def compare(one: Checkout, other: Checkout) -> dict[str, Kind]:
    found: dict[str, Kind] = {}
    for before, after in zip_longest(answers(one), answers(other)):
        if not before or not after or before["subject"] != after["subject"]:
            raise RuntimeError("the commits were not asked the same questions")
        for command in {**before["said"], **after["said"]}:
            same = IN_WORDS.get(command, command)
            if same != command and before["said"].get(same) != after["said"].get(same):
                continue
            said = before["said"].get(command), after["said"].get(command)
            if same != command:
                said = _words(said[0]), _words(said[1])
            for kind, example in differences(*said) if said[0] != said[1] else ():
                entry = found.setdefault(f"{command}: {kind}", Kind(example=example))
                entry.subjects.add(before["subject"])
    return found


def _words(said: list[Any] | None) -> list[Any] | None:
    """Replace all whitespace in the output of a command with single spaces."""
    return said and [" ".join(part.split()) if isinstance(part, str) else part for part in said]


def differences(before: list[Any] | None, after: list[Any] | None) -> Iterator[tuple[str, str]]:
    """The differences between two runs of a command. Each has a kind and an example."""
    if before is None or after is None:
        yield ("is new" if before is None else "is gone"), ""
        return
    if before[0] != after[0]:
        yield f"exit {str(before[0])[:60]} became {str(after[0])[:60]}", ""
    for stream, one, other in zip(("output", "errors"), before[1:], after[1:], strict=True):
        if one == other:
            continue
        try:
            values = json.loads(one), json.loads(other)
        except ValueError:
            yield from _lines(stream, one, other)
            continue
        told = set()
        for kind, example in _values("", *values):
            if kind not in told:
                told.add(kind)
                yield kind, example
        if not told:
            yield "the same JSON in other bytes", ""


def _lines(stream: str, one: str, other: str) -> Iterator[tuple[str, str]]:
    """The tables whose digests differ, or the first line that differs."""
    digests = _digests(one), _digests(other)
    if all(digests):
        for table in {**digests[0], **digests[1]}:
            if digests[0].get(table) != digests[1].get(table):
                yield f"table {table} differs", ""
        return
    for before, after in zip_longest(one.splitlines(), other.splitlines(), fillvalue=""):
        if before != after:
            kind = f"{stream} {_general(before)!r} became {_general(after)!r}"
            yield kind[:160], f"{before!r} became {after!r}"
            return


def _digests(text: str) -> dict[str, str]:
    """The digest of each table. Older commits print the columns in reverse order."""
    rows = [line.split() for line in text.splitlines() if DIGEST.search(line)]
    rows = [row[::-1] if DIGEST.match(row[0]) else row for row in rows if len(row) == 3]
    return {table: digest for table, _, digest in rows}


def _general(value: object) -> str:
    """Replace numbers, paths and quoted text with ``#``."""
    return re.sub(r"\d+|\"[^\"]*\"|\S*/\S*", "#", str(value))[:70]


def _values(where: str, one: Any, other: Any) -> Iterator[tuple[str, str]]:
    """Yield the differences between two JSON values. Positions in lists are omitted."""
    if one == other:
        return
    if isinstance(one, dict) and isinstance(other, dict):
        for name in {**one, **other}:
            if where.startswith("steps[") and name == "findings":
                continue  # the top level has the same findings in the same order
            place = f"{where}.{name}" if where else name
            if name not in one or name not in other:
                yield f"{place} {'is new' if name in other else 'is gone'}", ""
            else:
                yield from _values(place, one[name], other[name])
    elif isinstance(one, list) and isinstance(other, list):
        yield from _items(where, one, other)
    else:
        change = f"{one!r} became {other!r}"
        short = all(isinstance(item, str) and item.isidentifier() for item in (one, other))
        yield (f"{where} {change}" if short else f"{where} differs"), change


def _items(where: str, one: list[Any], other: list[Any]) -> Iterator[tuple[str, str]]:
    """Compare two lists. Objects with the same name and position are compared with each other."""
    sides = _by_name(one), _by_name(other)
    for key in {**sides[0], **sides[1]}:
        before, after = (side.get(key, []) for side in sides)
        place = f"{where}[{key[0]}]"
        for left, right in zip_longest(before, after):
            if left is None or right is None:
                example = json.dumps(left or right)[:300]
                yield f"{place} {'appears' if left is None else 'disappears'}", example
            else:
                yield from _values(place, left, right)
    if all(sides[0].get(key) == sides[1].get(key) for key in {**sides[0], **sides[1]}):
        yield f"{where} has another order", ""


def _by_name(items: list[Any]) -> dict[tuple[str, str], list[Any]]:
    found: dict[tuple[str, str], list[Any]] = {}
    for item in items:
        name, place = "", ""
        if isinstance(item, dict):
            name = next((str(item[key]) for key in NAMES[:3] if item.get(key) is not None), "")
            place = json.dumps([item.get(key) for key in WHERE])
        found.setdefault((name, place), []).append(item)
    return found


# -- the answer --------------------------------------------------------------------------------


def report(found: Mapping[str, Kind], allowed: Sequence[str]) -> int:
    """Print every kind of difference. Return how many kinds are not allowed."""
    used, wrong = set(), 0
    for kind, entry in sorted(found.items(), key=lambda item: (-len(item[1].subjects), item[0])):
        matching = [pattern for pattern in allowed if pattern == kind or _fits(kind, pattern)]
        used.update(matching)
        wrong += not matching
        first = sorted(entry.subjects)[:3]
        print(f"{'allowed' if matching else 'DIFFERS'} {len(entry.subjects):5} {kind}")
        print(
            f"              {', '.join(first)}{'  ' + entry.example if entry.example else ''}"[:400]
        )
    for pattern in allowed:
        if pattern not in used:
            print(f"unused        {pattern}")
    print(f"{len(found)} kinds of differences, {wrong} of them not allowed")
    return wrong


def _fits(kind: str, pattern: str) -> bool:
    """Does ``pattern`` match? ``*`` matches any text. Brackets have no special meaning."""
    return fnmatchcase(kind, pattern.replace("[", "[[]"))


def patterns(path: Path | None) -> list[str]:
    lines = [] if path is None else path.read_text("utf-8").splitlines()
    found = [line.partition("  #")[0].strip() for line in lines]
    return [line for line in found if line and not line.startswith("#")]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("base", help="the commit that is right")
    parser.add_argument("other", nargs="?", default="HEAD", help="the commit to judge")
    parser.add_argument("--allowed", type=Path, help="file of allowed differences")
    parser.add_argument("--mutations", type=int, default=5000, help="mutated directories")
    parser.add_argument("--jobs", type=int, default=1, help="processes for each commit")
    given = parser.parse_args()
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    root = Path(mkdtemp(prefix="cursus-compare-", dir=memory))
    trees = [root / "one", root / "two"]
    asked: list[Checkout] = []
    try:
        directories = prepare(root / "given")
        samples = [name for name, path, _ in directories[:60] if _size(Path(path)) < SAMPLE_BYTES]
        task = {"directories": directories, "samples": samples, "mutations": given.mutations}
        for commit, path in zip((given.base, given.other), trees, strict=True):
            check_out(commit, path)
            asked.append(ask(commit, path, task, given.jobs))
        if any(process.wait() for checkout in asked for process in checkout.running):
            print("a commit could not be asked; see above", file=sys.stderr)
            return 2
        return 1 if report(compare(*asked), patterns(given.allowed)) else 0
    finally:
        for process in (process for checkout in asked for process in checkout.running):
            process.kill()
        for path in trees:
            remove = ["git", "-C", str(ROOT), "worktree", "remove", "--force", str(path)]
            subprocess.run(remove, check=False, capture_output=True)
        shutil.rmtree(root, ignore_errors=True)


def _size(path: Path) -> int:
    return sum(item.lstat().st_size for item in path.rglob("*"))


if __name__ == "__main__":
    sys.exit(main())
