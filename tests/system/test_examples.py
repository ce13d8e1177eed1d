"""Every example in the documentation runs, and prints what the page shows.

The ``sh`` and ``python`` blocks of a page run in order, in one shell. A ``text`` block after them
shows their output. The shell starts in an empty directory, which gets only what the page tells the
reader to have before its first example: a clone, or the samples.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

import pytest
from demo import on_a_terminal
from server.running import free_port
from support import database_help as help_
from support.manual_examples import examples
from support.warm_commands import warm_commands

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("docs/*.md"), ROOT / "README.md"])
#: These pages are run by tests of their own, against a broker.
ELSEWHERE = dict.fromkeys(("client.md", "events.md"), "tests/system/test_guide.py")
ELSEWHERE["testing-applications.md"] = "tests/system/test_broker_fixture.py"
#: The pages show this path in place of the temporary directory.
SHOWN = "/srv/cursus"
COLUMNS = 100
ELLIPSIS = re.compile(r"^\[….*\]$")
LINKED = ("tools", "fixtures", "docs")
ASKS_FOR_SAMPLES = "installation.md#samples"
ASKS_FOR_CLONE = re.compile(r"\b[Ii]n\s+the\s+clone\b")
#: After a block, the shell prints a mark and the exit status, and waits for a broker that the block
#: started.
BEGIN = """
end_of_block() {
    printf '\\036%s\\036' $?
    while [ -n "$(jobs -r)" ] && ! (: < "/dev/tcp/127.0.0.1/$BROKER_PORT") 2> /dev/null; do
        sleep 0.1
    done
}
trap 'kill $(jobs -p) 2> /dev/null; wait' EXIT
"""


@cache
def captures() -> Path:
    """The captured directories of the demonstration, unpacked once."""
    folder = help_.temporary_folder("cursus-captures-")
    command = [sys.executable, ROOT / "tools" / "demo.py", "--into", folder]
    subprocess.run(command, check=True, capture_output=True)
    return folder


def outputs(blocks: list[str], where: Path, commands: Path) -> list[tuple[str, int]]:
    """Run ``blocks`` in one shell; what each prints, and its exit status.

    ``commands`` comes first in the ``PATH``.
    """
    script = BEGIN + "".join(f"{block}end_of_block\n" for block in blocks)
    has_metrics = "--exporter-port 19100" in script
    # A broker on a sample has these ports, so that pasted commands reach no real one.
    ports = {shown: str(free_port()) for shown in ("19000", "19080", "19100")}
    port, health_port, metrics_port = ports.values()
    script = re.sub("localhost:1?9000", "127.0.0.1:19000", script)
    script = re.sub("|".join(ports), lambda found: ports[found[0]], script)
    environment = {
        "PATH": f"{commands}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "LC_ALL": "C.UTF-8",
        "TERM": "dumb",
        "COLUMNS": str(COLUMNS),
        "HOME": str(where),
        "TMPDIR": str(where),
        "BROKER_PORT": port,
        "HEALTH_CHECK_PORT": health_port,
        "EXPORTER_PORT": metrics_port,
        "ENABLE_EXPORTER": str(has_metrics).lower(),
        "CURSUS_BROKER": f"127.0.0.1:{port}",
    }
    words = ["timeout", "300", "bash", "-o", "pipefail", "-c", script]
    parts = on_a_terminal(words, where, environment).split("\036")
    return [(text, int(status)) for text, status in zip(parts[::2], parts[1::2], strict=False)]


def shows(printed: str, shown: str) -> bool:
    """Do the shown lines match the printed ones?

    A line ``[…]`` stands for any number of lines. Inside a line, it stands for any text.
    """
    patterns = [
        r"(?:.*\n)*?"
        if ELLIPSIS.match(line)
        else ".*".join(map(re.escape, line.split("[…]"))) + r"\n"
        for line in shown.splitlines()
    ]
    return re.fullmatch("".join(patterns), printed) is not None


def run_examples(page: Path) -> tuple[list[tuple[str, int]], set[str]]:
    """Run the examples of a page as its reader would.

    Return the output and exit status of each block, and any stray files. Examples may leave only
    what Git ignores, and regression cases, which belong in Git.
    """
    blocks = [block for block, _ in examples(page)]
    introduction = re.split(r"```(?:sh|python)", page.read_text("utf-8"))[0]
    # A short path: a longer one would be wrapped in the output.
    with tempfile.TemporaryDirectory(prefix="d-") as folder:
        where = Path(folder).resolve()
        if ASKS_FOR_CLONE.search(introduction):
            for name in LINKED:
                (where / name).symlink_to(ROOT / name)
            shutil.copy(ROOT / "pyproject.toml", where)  # its options change what pytest prints
        if ASKS_FOR_SAMPLES in introduction:
            shutil.copytree(captures(), where / "captures")
        found = outputs(blocks, where, warm_commands())
        left = {path.name for path in where.iterdir() if path.suffix != ".db"}
    results = [(printed.replace(str(where), SHOWN), status) for printed, status in found]
    return results, left - {*LINKED, "pyproject.toml", "captures", "cases", ".pytest_cache"}


@pytest.mark.parametrize(
    "page", [page for page in PAGES if examples(page)], ids=lambda page: page.name
)
def test_examples_print_what_the_page_shows(page: Path) -> None:
    if page.name in ELSEWHERE:
        assert (ROOT / ELSEWHERE[page.name]).exists()
        return
    if "pandas" in page.read_text("utf-8"):
        pytest.importorskip("pandas")
    results, left = run_examples(page)
    for (block, shown), (printed, status) in zip(examples(page), results, strict=True):
        if shown is None:
            assert status == 0, f"{block}\n{printed}"
        else:
            assert shows(printed, shown), f"{block}\n{printed}"
    assert not left
