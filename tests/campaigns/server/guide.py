"""Read the commands of the server guide and the backup guide, which the guest runs unchanged."""

import re
from textwrap import dedent

from support.wheel import ROOT

_PAGES = (ROOT / "docs/backup.md", ROOT / "deploy/README.md")


def find_block(heading: str, word: str) -> list[str]:
    """Return the commands of the only indented block in a section that contains ``word``."""
    blocks = re.findall(r"(?m)(?:^    .*\n)+", _read_section(heading))
    return dedent(_select(blocks, word)).replace("\\\n", "").splitlines()


def find_span(heading: str, word: str) -> str:
    """Return the only text in backticks in a section that contains ``word``."""
    return _select(re.findall(r"`([^`]+)`", _read_section(heading)), word)


def _read_section(heading: str) -> str:
    text = "".join(page.read_text("utf-8") for page in _PAGES)
    _, *pieces = re.split(r"(?m)^#+ (.+)\n", text)
    return dict(zip(pieces[::2], pieces[1::2], strict=True))[heading]


def _select(texts: list[str], word: str) -> str:
    found = {text for text in texts if word in text}
    assert len(found) == 1, f"the section has {len(found)} places with {word!r}"
    return found.pop()
