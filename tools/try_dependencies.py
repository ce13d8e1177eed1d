"""Run a smoke test with the lowest or the newest dependencies that pyproject.toml permits.

    python tools/try_dependencies.py lowest|newest

The script installs into a temporary environment and ignores constraints.txt. ``lowest`` applies to
the direct dependencies.
"""

import argparse
import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
#: Together, these tests use every dependency, and run every named query.
SMOKE = (
    "tests/stored/test_ledger.py",
    "tests/stored/test_migrate_command.py",
    "tests/inspector/cli/test_terminal.py",
    "tests/inspector/sql/test_every_query.py",
    "tests/inspector/test_opened.py",
    "tests/server/monitoring/test_health.py",
    "tests/server/monitoring/test_metrics.py",
    "tests/wire/test_compression.py",
)
TEST_TOOLS = ("pytest", "hypothesis")


def main() -> int:
    """Install, print the versions, and return the exit code of the first step that fails."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("versions", choices=["lowest", "newest"])
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    wanted = [*project["dependencies"], *extras["serve"], *extras["fleet"]]
    if parser.parse_args().versions == "lowest":
        wanted = [item.replace(">=", "==") for item in wanted]
    with tempfile.TemporaryDirectory(prefix="cursus-") as folder:
        venv.create(folder, with_pip=True)
        pip = ["pip", "--disable-pip-version-check"]
        for step in (
            [
                *pip,
                "install",
                "--quiet",
                "--no-compile",
                "--only-binary=:all:",
                "-e",
                ".",
                *TEST_TOOLS,
                *wanted,
            ],
            [*pip, "freeze", "--exclude-editable"],
            ["pytest", "--tb=short", f"--basetemp={folder}/tests", *SMOKE],
        ):
            if code := subprocess.call([f"{folder}/bin/python", "-m", *step], cwd=ROOT):
                return code
    return 0


if __name__ == "__main__":
    sys.exit(main())
