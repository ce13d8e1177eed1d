"""Build the wheel of this checkout for the system tests, without downloading anything."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def built_wheel(folder: Path) -> Path:
    source = folder / "source"
    source.mkdir()
    # A copy: building leaves folders beside the sources.
    code = ("cursus", "inspect_db", "pytest_cursus.py")
    for name in ("pyproject.toml", "README.md", "LICENSE", *code):
        subprocess.run(["cp", "-r", str(ROOT / name), str(source)], check=True)
    build = f"from setuptools import build_meta; build_meta.build_wheel({str(folder)!r})"
    command = [sys.executable, "-c", build]
    subprocess.run(command, cwd=source, check=True, capture_output=True, timeout=120)
    (found,) = folder.glob("*.whl")
    return found
