"""All printed commands quote their words with ``cursus.console.shell.quote``."""

import ast
from pathlib import Path

from house.syntax import is_name, nodes

ROOT = Path(__file__).resolve().parents[2]


def quotes_by_itself(source: str) -> bool:
    return "shlex" in source and any(
        is_name(node, "shlex.quote")
        or is_name(node, "shlex.join")
        or (isinstance(node, ast.ImportFrom) and node.module == "shlex")
        for node in nodes(source)
    )


def test_one_module_quotes_for_the_shell() -> None:
    paths = [*ROOT.glob("cursus/**/*.py"), *ROOT.glob("inspect_db/**/*.py")]
    found = [str(it.relative_to(ROOT)) for it in paths if quotes_by_itself(it.read_text("utf-8"))]
    assert found == ["cursus/console/shell.py"]
