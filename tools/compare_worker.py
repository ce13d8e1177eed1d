"""Run the commands of one commit on many log directories, for ``compare_commits.py``.

This program calls only the entry points of the commands, so that it works with any commit. The
checkout of the commit is the first entry in ``PYTHONPATH``. The result has one line for each
directory::

    {"subject": "…", "said": {"command": [exit code, output, errors], …}}
"""

from __future__ import annotations

import json
import os
import random
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import redirect_stderr, redirect_stdout
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import Any, Final

from contradictions import bending, scene

#: Assumed startup time for the generated directories, one hour after their last change.
AS_OF: Final = "2026-09-01T13:00:00Z"
MTIME_NS: Final = 1_788_264_000 * 10**9
#: If this number is n, a database is built for every n-th generated directory.
BUILT: Final = 20

Said = list[Any]


def run(main: Callable[[], object], arguments: list[str]) -> Said:
    """Run one command. Return its exit code, standard output and standard error."""
    output, errors = (TextIOWrapper(BytesIO(), "utf-8", "surrogateescape") for _ in range(2))
    code: object = 0
    before = sys.argv
    sys.argv = arguments
    try:
        with redirect_stdout(output), redirect_stderr(errors):
            code = main() or 0
    except SystemExit as end:
        code = end.code or 0
    except Exception as error:  # compare the exception instead of an exit code
        code = f"{type(error).__name__}: {error}"
    finally:
        sys.argv = before
    said: list[Any] = [code]
    for stream in (output, errors):
        stream.flush()
        said.append(stream.buffer.getvalue().decode("utf-8", "backslashreplace"))  # type: ignore[attr-defined]
    return said


def say(log_dir: str, as_of: str, database: Path | None) -> dict[str, Said]:
    """Run all commands on one directory, and return their output."""
    from cursus.cli.__main__ import main as storage
    from inspect_db.__main__ import main as inspector

    said = {}
    commands = {
        "verdict --json": ["verdict", "--json", "--as-of", as_of, log_dir],
        "verdict": ["verdict", "--as-of", as_of, log_dir],
        "findings --json": ["findings", "--json", "--as-of", as_of, log_dir],
        "inventory --json": ["inventory", "--json", log_dir],
    }
    for name, arguments in commands.items():
        said[name] = run(inspector, ["inspect-db", *arguments])
    for name in ("manifest inspect", "consumer-metadata inspect", "orphan inspect",
                 "backup validate"):  # fmt: skip
        said[name] = run(storage, ["cursus-storage", *name.split(), "--log-dir", log_dir])
    if database is not None:
        build = ["inspect-db", "build", log_dir, "-o", str(database), "--as-of", as_of]
        said["build"] = [run(inspector, [*build, "--jobs", "1"])[0], "", ""]
        said["digest"] = run(inspector, ["inspect-db", "digest", "--tables", str(database)])
        database.unlink(missing_ok=True)
    return {name: _neutral(item, log_dir) for name, item in said.items()}


def _neutral(said: Said, log_dir: str) -> Said:
    return [part.replace(log_dir, "LOG_DIR") if isinstance(part, str) else part for part in said]


# -- directories ---------------------------------------------------------------------------


def write(files: Mapping[str, bytes | None], target: Path) -> None:
    """Create the directory again, with the same modes and times for every commit."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    for path, data in sorted(files.items()):
        if data is None:
            (target / path).mkdir(parents=True, exist_ok=True)
            continue
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        (target / path).write_bytes(data)
    for folder, _, names in os.walk(target, topdown=False):
        for name in [*names, "."]:
            os.utime(os.path.join(folder, name), ns=(MTIME_NS, MTIME_NS))


def mutated(number: int, samples: list[dict[str, bytes | None]]) -> dict[str, bytes | None]:
    """Generate a directory with contradictory files or damaged bytes. ``number`` is the seed."""
    dice = random.Random(f"compare {number}")
    if number % 2:
        played = scene.compose(str(number))
        files = scene.files(played)
        bending.bend(played, files, str(number))
        return files
    files = dict(dice.choice(samples))
    for _ in range(dice.choice([1, 1, 2, 4])):
        with_bytes = sorted(path for path, data in files.items() if data)
        if not with_bytes:
            break
        path = dice.choice(with_bytes)
        data = bytearray(files[path] or b"")
        at = dice.randrange(len(data))
        what = dice.choice(["flip", "flip", "cut", "zeros", "insert", "gone"])
        if what == "flip":
            data[at] ^= 1 << dice.randrange(8)
        elif what == "cut":
            del data[at:]
        elif what == "zeros":
            data[at : at + 64] = bytes(len(data[at : at + 64]))
        elif what == "insert":
            data[at:at] = dice.randbytes(dice.choice([1, 4, 30]))
        files[path] = bytes(data)
        if what == "gone":
            del files[path]
    return files


def read(log_dir: Path) -> dict[str, bytes | None]:
    """Read all regular files and directories below ``log_dir``."""
    found = {}
    for path in sorted(log_dir.rglob("*")):
        if path.is_dir() or (path.is_file() and not path.is_symlink()):
            name = str(path.relative_to(log_dir))
            found[name] = None if path.is_dir() else path.read_bytes()
    return found


def subjects(task: Mapping[str, Any], own: Path) -> Iterator[tuple[str, str, str, bool]]:
    """The name, path and startup time of each directory, and whether to build a database."""
    part, parts = task["part"], task["parts"]
    given = task["directories"]
    for name, path, as_of in given[part::parts]:
        yield name, path, as_of, True
    samples = [read(Path(path)) for name, path, _ in given if name in task["samples"]]
    for number in range(part, task["mutations"], parts):
        write(mutated(number, samples), own)
        yield f"mutation {number}", str(own), AS_OF, number % BUILT == 0


def main() -> None:
    """Write the result for each directory. The first argument is the path of the task file."""
    task = json.loads(Path(sys.argv[1]).read_text("utf-8"))
    root = Path(task["root"])
    with open(task["answers"], "w", encoding="utf-8") as answers:
        for name, path, as_of, build in subjects(task, root / "log_dir"):
            said = say(path, as_of, root / "built.db" if build else None)
            answers.write(json.dumps({"subject": name, "said": said}) + "\n")


if __name__ == "__main__":
    main()
