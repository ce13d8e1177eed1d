"""Durable writes go through one module, evidence is read through one package,
and names of files are built and parsed in one module.

Nothing else below ``cursus`` touches a file system. The exceptions stand here by
name, with their reason, so that a new one is a decision and not an accident.
"""

import ast
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from house.syntax import is_name, nodes

ROOT = Path(__file__).resolve().parents[2]

#: Parts whose modules may not touch files on their own.
GUARDED = sorted(
    path
    for part in ("catalogue/findings.py", "layout.py", "formats", "replay", "storage", "broker")
    for path in (
        [ROOT / "cursus" / part] if part.endswith(".py") else (ROOT / "cursus" / part).rglob("*.py")
    )
)
EXEMPT = {
    "cursus/storage/disk/durable.py": "the module for durable writes",
    "cursus/storage/compaction_child.py": "starts a process and reads its answer from a pipe",
    "cursus/storage/disk/open_file.py": "compares a descriptor with its name, and writes nothing",
    "cursus/storage/disk/in_place.py": "reads the owner and the blocks of a file that it copies",
    "cursus/storage/disk/locks.py": "flock needs a descriptor; lock files are never written",
    "cursus/storage/metadata/orphan_archive.py": "moves between two directories that it holds open",
}
#: The inspector reads evidence through ``cursus.evidence`` too. These modules read other files.
INSPECTOR = sorted((ROOT / "inspect_db").glob("**/*.py"))
OTHER_FILES = {
    "inspect_db/cli/bootstrap_plan.py": "an earlier file of expectations",
    "inspect_db/cli/program.py": "/dev/null, in place of a closed stdout",
    "inspect_db/sources/cases/case.py": "the folders of cases",
    "inspect_db/sources/cases/unpack.py": "the files of a case",
    "inspect_db/fixtures/pack.py": "the case that is being written",
    "inspect_db/fixtures/oracle.py": "its own copies of the files",
    "inspect_db/fleet/exports.py": "the folder of exports",
    "inspect_db/fleet/query.py": "the folder of exports",
    "inspect_db/fleet/views.py": "the folder of exports",
    "inspect_db/fleet/tables.py": "the export that is being written",
    "inspect_db/check/renames.py": "its own unpacked copy of a compressed log",
    "inspect_db/db/database.py": "the copy of an older database",
    "inspect_db/load/unfinished.py": "the database that is being built",
    "inspect_db/load/publish/__init__.py": "the database that a build replaces",
    "inspect_db/load/publish/database_files.py": "the database that a build replaces",
    "inspect_db/load/from_reports.py": "the database that is being built",
    "inspect_db/load/update.py": "the database that is being built",
    "inspect_db/salvage/writing/output.py": "the new directory for what is saved",
    "inspect_db/sources/__init__.py": "the unpacked copy of an archive",
    "inspect_db/sources/archives.py": "an archive, which it opens with open_preserving_atime",
    "inspect_db/report/evidence.py": "an archive, which it opens with open_preserving_atime",
    "inspect_db/recovery/checksum_files.py": "the new log directory",
    "inspect_db/recovery/finalise.py": "the new log directory",
    "inspect_db/recovery/work_dir.py": "the unfinished folder of a recovery",
    "inspect_db/sources/archive_origin.py": "the unpacked copy of an archive",
    "inspect_db/sources/folders.py": "the unpacked copy of an archive",
    "inspect_db/sources/extract.py": "the unpacked copy of an archive",
}
#: Calls that read a file or a directory, and so may move its access time.
READING = {"open", "os.open", "os.readlink", "os.listdir", "os.scandir", "os.walk", "os.fwalk"}
READING_MODULES = {"mmap", "glob", "tarfile", "zipfile"}
#: The same of ``pathlib.Path``. (Files of the package itself are read by ``importlib``.)
READING_METHODS = {"read_text", "read_bytes", "iterdir", "glob", "rglob", "walk", "readlink"}
#: Of ``os``: what only handles names and process facts.
HARMLESS = {"path", "fsencode", "fsdecode", "sep", "PathLike", "getpid", "environ", "cpu_count"}
HARMLESS |= {"fspath", "register_at_fork"}
HARMLESS_PATH = {"join", "dirname", "basename", "abspath", "normpath", "split", "sep", "realpath"}
MODULES = {"shutil", "tempfile", "pathlib", "mmap", "fcntl", "glob", "subprocess", "ctypes"}
#: Modules of which only these members may be used.
PARTLY = {"os": HARMLESS, "io": {"BytesIO"}}


def touches(source: str) -> set[str]:
    """Calls and imports of a module that reach a file system."""
    found: set[str] = set()
    for node in nodes(source):
        if isinstance(node, ast.Import):
            found |= {a.name for a in node.names if a.name.split(".")[0] in MODULES}
            found |= {"io" for a in node.names if a.name == "io" and a.asname}
        elif isinstance(node, ast.ImportFrom):
            module = (node.module or "").split(".")[0]
            found |= {module} & MODULES
            if module in PARTLY:
                found |= {f"{module}.{a.name}" for a in node.names if a.name not in PARTLY[module]}
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            if node.value.id in PARTLY and node.attr not in PARTLY[node.value.id]:
                found.add(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.Attribute) and is_name(node.value, "os.path"):
            if node.attr not in HARMLESS_PATH:
                found.add(f"os.path.{node.attr}")
        elif isinstance(node, ast.Call) and is_name(node.func, "open"):
            found.add("open")
    return found


def reads(source: str) -> set[str]:
    """Calls and imports of a module that can read evidence without the evidence package."""
    found = touches(source) & READING
    packaged = "importlib" in source
    for node in nodes(source):
        if isinstance(node, ast.Import):
            found |= {item.name for item in node.names} & READING_MODULES
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and not packaged:
            found |= {node.func.attr} & READING_METHODS
    return found


def findings_by_file(paths: list[Path], check: Callable[[str], set[str]]) -> dict[str, set[str]]:
    """Return what ``check`` finds in each file in which it finds something."""
    found = {path.relative_to(ROOT).as_posix(): check(path.read_text("utf-8")) for path in paths}
    return {name: calls for name, calls in found.items() if calls}


def test_the_inspector_reads_evidence_through_one_package() -> None:
    found = findings_by_file(INSPECTOR, reads)
    assert {name: calls for name, calls in found.items() if name not in OTHER_FILES} == {}
    assert OTHER_FILES.keys() - found.keys() == set(), "exemptions that nobody needs"


@pytest.mark.parametrize(
    "source", ["open('x')", "import os\nos.readlink('x')", "path.read_bytes()", "import mmap"]
)
def test_the_test_sees_what_reads(source: str) -> None:
    assert reads(source)


def test_no_module_but_the_durable_writer_touches_files() -> None:
    found = findings_by_file(GUARDED, touches)
    assert {name: calls for name, calls in found.items() if name not in EXEMPT} == {}
    assert EXEMPT.keys() - found.keys() == set(), "exemptions that nobody needs"


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("open('x')", "open"),
        ("import os\nos.unlink('x')", "os.unlink"),
        ("import os\nos.path.exists('x')", "os.path.exists"),
        ("from os import replace", "os.replace"),
        ("import io\nio.open('x')", "io.open"),
        ("from io import FileIO", "io.FileIO"),
        ("def f():\n    import shutil", "shutil"),
        ("from pathlib import Path", "pathlib"),
    ],
)
def test_the_test_sees_what_it_looks_for(source: str, found: str) -> None:
    assert found in touches(source)


#: What the name of a file begins or ends with, in a literal of the code.
NAME = re.compile(
    r"(__topic_metadata|__transaction_state|\.cursus[._]).*"
    r"|.*(\.log|\.index|\.hwm|\.producers|\.deleted|\.compacting|\.compacted-|\.tmp)"
    r"|partition_|.*_segment_"
)
SOURCES = sorted((ROOT / "cursus").glob("**/*.py"))


def names_built(source: str) -> set[str]:
    """Literals that look like (a part of) a file name, outside docstrings."""
    docstrings = {
        id(node.value)
        for node in nodes(source)
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    return {
        node.value
        for node in nodes(source)
        if isinstance(node, ast.Constant)
        and isinstance(node.value, str)
        and id(node) not in docstrings
        and " " not in node.value
        and NAME.fullmatch(node.value)
    }


def test_names_of_files_are_built_in_one_module() -> None:
    found = findings_by_file(SOURCES, names_built)
    assert found.pop("cursus/layout.py")
    assert found == {}


def test_every_sync_goes_through_one_function() -> None:
    """On macOS, ``os.fsync`` alone is not durable."""
    found = {
        path.relative_to(ROOT).as_posix()
        for path in (*SOURCES, *INSPECTOR)
        if touches(path.read_text("utf-8")) & {"os.fsync", "os.fdatasync"}
    }
    assert found == {"cursus/host/system.py"}
    syncing = [path.name for path in GUARDED if "sync_to_disk" in path.read_text("utf-8")]
    assert syncing == ["durable.py"]
