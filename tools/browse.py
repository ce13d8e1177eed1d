"""Show a captured log directory in the browser.

    python tools/browse.py [CASE] [--port N]

CASE is a folder of ``fixtures/``. The default is the log directory of a web shop whose broker was
killed. All files are in a temporary directory, which is removed when the server stops (Ctrl-C).
"""

import argparse
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from demo import ROOT, build

from cursus.formats import timestamps
from inspect_db import fixtures

CASE = "shop-killed"


def main() -> int:
    """Run the server until it is interrupted. Return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("case", nargs="?", default=CASE)
    parser.add_argument("--port", default="8001")
    given = parser.parse_args()
    known = [item.name for item in fixtures.find(ROOT / "fixtures")]
    if given.case not in known:
        print(f"no case {given.case!r}; there are: {', '.join(known)}", file=sys.stderr)
        return 2
    # Handle SIGTERM like Ctrl-C, so that the temporary directory is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="cursus-") as folder:
        where = Path(folder)
        moment = timestamps.format_rfc3339(build([given.case], where)[given.case])
        database = f"{given.case}.db"
        program = [sys.executable, "-m", "inspect_db"]
        command = [*program, "build", given.case, "-o", database, "--as-of", moment]
        subprocess.run(command, cwd=where, check=True)
        serve = [*program, "serve", database, "--evidence", given.case, "--port", given.port]
        with subprocess.Popen(serve, cwd=where) as server:
            try:
                return server.wait()
            except KeyboardInterrupt:
                server.terminate()
                server.wait()
                return 0


if __name__ == "__main__":
    sys.exit(main())
