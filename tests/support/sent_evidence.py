"""Pack log directories as users send them: as tar files, zip files or JSON reports.

The tests of the inspector's sources run commands on these inputs.
"""

import io
import os
import tarfile
import tempfile
import zipfile
from contextlib import redirect_stdout

import pytest

from cursus.cli import storage
from inspect_db.cli.program import run
from support import database_help as help_

CAPTURES = [name for name in help_.FIXTURES if (help_.ROOT / name / "expected.json").exists()]
INNER = "support/host-1/var/lib/cursus"
REPORTS = {
    "inventory.json": "manifest",
    "consumer-records.json": "consumer-metadata",
    "orphans.json": "orphan",
}


@pytest.fixture
def private(tmp_path, monkeypatch):
    """The temporary folder of the commands. It must be empty afterwards."""
    folder = tmp_path / "private-tmp"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    yield folder
    assert not list(folder.iterdir())


def run_inspector(capsys, *words):
    """Run an ``inspect-db`` command, and return its exit code, stdout and stderr.

    Assert that the output does not mention the command's private temporary directory.
    """
    capsys.readouterr()
    code = run([str(word) for word in words])
    out, err = capsys.readouterr()
    assert "inspect-db-private" not in out + err
    return code, out, err


def write_tar(path, folders, mode="w"):
    """Write a tar file and return its path. ``folders`` maps archive names to directories."""
    with tarfile.open(path, mode, **({"compresslevel": 1} if "gz" in mode else {})) as archive:
        for name, folder in folders.items():
            archive.add(folder, name)
    return path


def write_zip(path, folders):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, False, 1, strict_timestamps=False) as to:
        for name, folder in folders.items():
            for item in (folder, *folder.rglob("*")):
                to.write(item, os.path.join(name, item.relative_to(folder)))
    return path


def write_reports(log_dir, folder, encoding="utf-8"):
    """Write the reports that ``cursus-storage`` can print, and return their paths."""
    folder.mkdir(exist_ok=True)
    for name, subject in REPORTS.items():
        out = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True)
        with redirect_stdout(out):
            storage.main([subject, "inspect", "--log-dir", str(log_dir)])
        text = out.buffer.getvalue().decode()
        (folder / name).write_text(text, encoding, newline="\r\n" if "16" in encoding else "\n")
    return [folder / name for name in REPORTS]
