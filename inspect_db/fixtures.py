"""Captured log directories as regression tests.

A fixture is one folder::

    fixtures/<name>/
      case.json           what is wrong, and what every command must report
      log_dir/            the files, as they were captured …
      log_dir.tar.xz      … or an archive of the same files

``case.json`` also has ``material.prepare``: steps for everything that Git cannot store (pipes,
links, sockets, modes, times, empty directories). :func:`materialise` builds a copy in another
directory and applies these steps. ``tests/replay/test_fixtures.py`` finds each new folder, so a new
fixture needs no code.

:func:`draft` creates such a folder from a log directory. The current findings become the
expected findings, and a person has to confirm them.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
import stat
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final

from cursus.evidence.walk import LogDirectory
from cursus.findings import Finding
from cursus.formats import timestamps
from cursus.formats.typed_text import decode_typed
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.interfaces import Entry
from cursus.replay.plan import Plan
from inspect_db.failure import Failure

ARCHIVE: Final = "log_dir.tar.xz"
CASE: Final = "case.json"
#: Maximum total size in bytes of the files in a new fixture.
MAX_DRAFT_BYTES: Final = 64 << 20
#: Placeholder for the target of a symbolic link. The real target is not read, because reading a
#: link changes its access time.
NOT_READ: Final = "target-not-read"
_FILE_MODE: Final = 0o644
_DIRECTORY_MODE: Final = 0o755


class FixtureError(Failure):
    """A fixture cannot be read, built or drafted. The message says why."""


@dataclass(frozen=True, slots=True)
class Fixture:
    """A fixture.

    ``as_of`` is the startup time that the verdict assumes, in nanoseconds since 0001-01-01.
    """

    name: str
    folder: Path
    case: Mapping[str, Any]
    as_of: int


def load(folder: Path) -> Fixture:
    """Read ``case.json`` of one folder. Raises :class:`FixtureError`."""
    try:
        case = json.loads(decode_typed((folder / CASE).read_bytes()))
        return Fixture(folder.name, folder, case, _as_of(case))
    except json.JSONDecodeError as error:
        reason = f"line {error.lineno}, column {error.colno}: {_json_mistake(error)}"
    except RecursionError:
        reason = "the JSON is nested too deeply"
    except OSError as error:
        reason = str(error.strerror)
    except ValueError as error:
        reason = str(error)
    raise FixtureError(f"{folder / CASE}: {reason}")


def _as_of(case: object) -> int:
    if not isinstance(case, dict):
        raise ValueError("the file must contain one JSON object")
    if not isinstance(case.get("as_of"), str):
        raise ValueError(f'"as_of" must be a time like {timestamps.TYPED_EXAMPLE}')
    return timestamps.parse_typed(case["as_of"])


def _json_mistake(error: json.JSONDecodeError) -> str:
    """Name the usual mistakes, for which the parser only says what it expected."""
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :]
    if not before and not rest:
        return "the file is empty"
    if rest.startswith(("//", "/*", "#")):
        return "JSON does not allow comments"
    if before.endswith(",") and rest.startswith(("}", "]")):
        return "JSON does not allow a trailing comma"
    if rest.startswith(tuple("'\u2018\u201c\u201d\u201e")):
        return 'JSON needs straight double quotes (")'
    if not rest[:1].isascii():
        return f"JSON allows the character U+{ord(rest[0]):04X} only inside a string"
    return error.msg


def find(root: Path) -> list[Fixture]:
    """Load the fixture in each folder of ``root`` that has a ``case.json``, sorted by name."""
    return [load(path.parent) for path in sorted(root.glob(f"*/{CASE}"))]


def materialise(fixture: Fixture, target: Path) -> Path:
    """Build the log directory of ``fixture`` below ``target``, and return its path.

    Before the ``prepare`` steps, all times are set to 1970-01-01 and all modes to 0644 (files) and
    0755 (directories), so that the result does not depend on the checkout. Raises
    :class:`FixtureError`.
    """
    log_dir = target / "log_dir"
    archive = fixture.folder / ARCHIVE
    if archive.exists():
        _unpack(archive, target)
    else:
        _copy(fixture.folder / "log_dir", log_dir)
    for path in _tree(log_dir):
        os.chmod(path, _DIRECTORY_MODE if path.is_dir() else _FILE_MODE)
        os.utime(path, ns=(0, 0))
    material = fixture.case.get("material", {})
    for step in material.get("prepare", ()):
        try:
            _prepare(log_dir, step)
        except (KeyError, TypeError, ValueError, OSError) as error:
            reason = f"the member {error} is missing" if isinstance(error, KeyError) else error
            where = f"{fixture.folder / CASE}: prepare step {json.dumps(step)}"
            raise FixtureError(f"{where}: {reason}") from None
    return log_dir


def _tree(root: Path) -> Iterator[Path]:
    """``root`` and everything below it. Each directory comes after its contents."""
    for folder, _, files in os.walk(root, topdown=False):
        for name in files:
            yield Path(folder, name)
        yield Path(folder)


def _copy(source: Path, target: Path) -> None:
    target.mkdir(parents=True)
    for folder, directories, files in os.walk(source):
        inside = target / Path(folder).relative_to(source)
        for name in directories:
            (inside / name).mkdir()
        for name in files:
            (inside / name).write_bytes(Path(folder, name).read_bytes())


def _unpack(archive: Path, target: Path) -> None:
    with tarfile.open(archive, "r:xz") as packed:
        for member in packed:
            path = target / _inside(member.name)
            if member.isdir():
                path.mkdir(parents=True, exist_ok=True)
                continue
            data = packed.extractfile(member) if member.isfile() else None
            if data is None:
                raise FixtureError(f"{archive}: {member.name} is neither a file nor a directory")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data.read())


def _inside(path: str) -> PurePosixPath:
    """Check that a path is inside the directory. Raises :class:`FixtureError`."""
    pure = PurePosixPath(path)
    if pure.is_absolute() or ".." in pure.parts or not path:
        raise FixtureError(f"path leads out of the fixture: {path!r}")
    return pure


def _prepare(log_dir: Path, step: Mapping[str, Any]) -> None:
    path = log_dir / _inside(str(step["path"]))
    match step["op"]:
        case "mkfifo":
            path.unlink(missing_ok=True)
            os.mkfifo(path)
        case "mkdir":
            path.mkdir(parents=True, exist_ok=True)
        case "symlink":
            path.unlink(missing_ok=True)
            path.symlink_to(str(step["target"]))
        case "socket":
            _socket(path)
        case "chmod":
            os.chmod(path, int(str(step["mode"]), 8))
        case "mtime":
            moment = int(step["unix_ns"])
            os.utime(path, ns=(moment, moment), follow_symlinks=False)
        case "remove":
            path.unlink()
        case other:
            raise FixtureError(f"unknown prepare step {other!r}")


def _socket(path: Path) -> None:
    """Bind a socket from inside its directory, because a socket path can have only 107 bytes."""
    here = os.open(".", os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.chdir(path.parent)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(path.name)
    finally:
        os.fchdir(here)
        os.close(here)


# -- create a fixture ---------------------------------------------------------------


def draft(name: str, root: Path, plan: Plan, evidence: LogDirectory) -> Path:
    """Create the fixture ``root``/``name`` from a log directory and its findings.

    ``plan`` and ``evidence`` belong to that directory. Regular files are copied, and ``prepare``
    steps describe everything else. Raises :class:`FixtureError` if the folder exists, the name is
    invalid, or the files are too large for a repository.
    """
    if not name or name != Path(name).name or name.startswith("."):
        raise FixtureError(f"a fixture needs a plain name, not {name!r}")
    size = sum(entry.size for entry in evidence.entries if entry.type == "file")
    if size > MAX_DRAFT_BYTES:
        raise FixtureError(
            f"{size} bytes are too many for a fixture (limit {MAX_DRAFT_BYTES}); "
            "cut out the topics that matter first"
        )
    folder = root / name
    try:
        (folder / "log_dir").mkdir(parents=True)
    except OSError as error:
        raise FixtureError(f"{folder}: {error.strerror}") from None
    for entry in evidence.entries:
        path = folder / "log_dir" / entry.path
        if entry.type == "directory":
            path.mkdir(parents=True, exist_ok=True)
        elif entry.type == "file":
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(evidence.read(entry.path, entry.size))
    case = _case(name, plan, evidence, _steps(evidence.entries))
    text = json.dumps(case, indent=2, ensure_ascii=True)
    (folder / CASE).write_text(text + "\n", "utf-8")
    return folder


def _steps(entries: Sequence[Entry]) -> list[dict[str, str]]:
    parents = {entry.path.rpartition("/")[0] for entry in entries}
    steps = []
    for entry in entries:
        if entry.type == "symlink":
            steps.append({"op": "symlink", "path": entry.path, "target": NOT_READ})
        elif entry.type in {"fifo", "socket"}:
            op = {"fifo": "mkfifo"}.get(entry.type, entry.type)
            steps.append({"op": op, "path": entry.path})
        elif entry.type == "directory" and entry.path not in parents:
            steps.append({"op": "mkdir", "path": entry.path})
        if entry.type in {"file", "directory"} and not entry.mode & stat.S_IRUSR:
            steps.append({"op": "chmod", "path": entry.path, "mode": f"{entry.mode:03o}"})
    return steps


def _case(
    name: str, plan: Plan, evidence: LogDirectory, prepare: list[dict[str, str]]
) -> dict[str, Any]:
    effect = {"starts_clean": "starts"}.get(plan.verdict, plan.verdict)
    cause = plan.first_cause
    material: dict[str, Any] = {"log_dir": "log_dir"}
    if prepare:
        material["prepare"] = prepare
    told = [item for item in plan.findings if item.severity != "info"]
    return {
        "format": 1,
        "name": name,
        "title": "DRAFT: say here in one sentence what happened",
        "kind": "DRAFT",
        "sources": [],
        "material": material,
        "as_of": timestamps.canonical(plan.as_of),
        "fault": [],
        "broker": {
            "effect": effect,
            "step": cause.step if cause else None,
            "code": cause.code if cause else None,
            "path": cause.path if cause else None,
            "position": cause.position if cause else None,
        },
        "inspector": {
            "findings": _expected(told),
            "facts": _facts(plan),
            "must_not": [],
            "other_findings": "No other finding of severity warning or error. "
            "Findings of severity info may come in addition.",
        },
        "why": "DRAFT: say here why this case is worth keeping",
        "spec": [],
        "files": _listing(evidence),
        "reading": "Drafted from what the inspector said; confirm every line before it counts.",
    }


def _expected(findings: Sequence[Finding]) -> list[dict[str, Any]]:
    """Combine similar findings in a file into one entry with the first finding and a count."""
    found: dict[tuple[str, ...], dict[str, Any]] = {}
    for item in findings:
        kind = (item.code, item.path, item.severity, item.effect)
        if kind in found:
            found[kind]["count"] = found[kind].get("count", 1) + 1
            continue
        found[kind] = {
            "code": item.code,
            "path": item.path,
            "position": item.position,
            "severity": item.severity,
            "effect": item.effect,
        }
    return list(found.values())


def _facts(plan: Plan) -> dict[str, Any]:
    return {
        "records_on_disk": {
            f"{topic}/{partition}": found.log.record_count
            for (topic, partition), found in plan.partitions.items()
            if topic != INTERNAL_TOPIC
        },
        "groups": {
            group.name: {
                "epoch": group.epoch,
                "offsets": {
                    topic: {str(partition): offset for partition, offset in offsets.items()}
                    for topic, offsets in group.offsets.items()
                },
            }
            for group in plan.consumers.groups.values()
        },
        "journal_frames": len(plan.journal.frames),
    }


def _listing(evidence: LogDirectory) -> dict[str, Any]:
    files = []
    for entry in evidence.entries:
        if entry.type == "file":
            data = evidence.read(entry.path, entry.size)
            digest = hashlib.sha256(data).hexdigest()
            files.append({"path": entry.path, "size": len(data), "sha256": digest})
    return {"count": len(files), "bytes": sum(item["size"] for item in files), "list": files}
