"""Install pinned packages into the environment of this Python, and show the progress briefly.

    python tools/install.py DESCRIPTION PIP_ARGUMENT…

The Makefile runs this script in a new environment, so it uses only the standard library. Pip prints
hundreds of lines, and with ``--quiet`` neither its progress nor the cause of a conflict. So its
output is reduced to the names of the packages, and is printed in full only after a failure.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterable, Sequence

WIDTH = 80
ADVICE = """\
Pip could not install {description}; its output is above.
If a package has no wheel for this Python, run `make clean` and add PYTHON=python3.15,
or let pip compile the package with PIP_ONLY_BINARY=:none:"""


def show(text: str) -> None:
    """Print to stderr at once, without a line break."""
    print(text, end="", file=sys.stderr, flush=True)


def show_progress(lines: Iterable[str]) -> str:
    """Name each package as pip fetches it. Return the whole output of pip."""
    output, column = "", 0
    for line in lines:
        output += line
        if fetched := re.match(r"Collecting ([\w.-]+)", line):
            if not column or column + len(fetched[1]) >= WIDTH:
                show("\n          " if column else "  Fetching")
                column = len("  Fetching")
            show(f" {fetched[1]}")
            column += 1 + len(fetched[1])
        elif line.startswith("Installing collected packages"):
            show("\n" * bool(column) + "  Unpacking the packages.\n")
            column = 0
        elif line.startswith("WARNING: Retrying"):  # without a network, pip waits for minutes
            show("\n" * bool(column) + line)
            column = 0
    show("\n" * bool(column))
    return output


def install(description: str, arguments: Sequence[str]) -> int:
    """Run pip, and return its exit code."""
    show(f"Installing {description} into {os.path.relpath(sys.prefix)}.\n")
    command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check"]
    with subprocess.Popen(
        [*command, "--constraint", "constraints.txt", *arguments],
        # Without a wheel, pip would silently compile NumPy or DuckDB, which can take an hour.
        env={"PIP_ONLY_BINARY": ":all:", **os.environ},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as pip:
        output = show_progress(pip.stdout or ())
    if pip.returncode:
        show(f"{output}\n{ADVICE.format(description=description)}\n")
    return pip.returncode


if __name__ == "__main__":
    try:
        sys.exit(install(sys.argv[1], sys.argv[2:]))
    except KeyboardInterrupt:
        sys.exit(130)
