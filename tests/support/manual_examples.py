"""Find the examples in a page of the manual."""

import re
from pathlib import Path

BLOCK = re.compile(r"^```(sh|python|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
UNPACK = "tools/demo.py --into captures"
#: The first line of a block that damages a sample, so that the page can show the repair.
STAGING = "# Only for the sample: this stages the accident.\n"


def examples(page: Path) -> list[tuple[str, str | None]]:
    """The blocks of a page that run, each with the output that the page shows, if any."""
    found: list[tuple[str, str | None]] = []
    for kind, text in BLOCK.findall(page.read_text("utf-8")):
        if kind != "text":
            found.append((text if kind == "sh" else f"python - <<'END'\n{text}END\n", None))
        elif found and found[-1][1] is None:
            found[-1] = (found[-1][0], text)
    return found


def find_example(page: str, word: str, address: str) -> str:
    """The only Python block of a page in ``docs`` with this word, for the broker at ``address``."""
    blocks = BLOCK.findall((Path(__file__).resolve().parents[2] / "docs" / page).read_text("utf-8"))
    (example,) = (text for kind, text in blocks if kind == "python" and word in text)
    return example.replace("localhost:9000", address)
