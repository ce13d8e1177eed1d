"""The syntax of modules, parsed once for all tests that look at it."""

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: The source of each module.
SOURCES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(
        ".__init__"
    ): path.read_text("utf-8")
    for path in sorted([*ROOT.glob("cursus/**/*.py"), *ROOT.glob("inspect_db/**/*.py")])
}


@cache
def nodes(source: str) -> tuple[ast.AST, ...]:
    """Every node of a module."""
    return tuple(ast.walk(ast.parse(source)))


def is_name(node: ast.AST, name: str) -> bool:
    """Is the node a name, such as ``os`` or ``os.path``?"""
    *parents, last = name.split(".")
    if parents:
        found = isinstance(node, ast.Attribute) and node.attr == last
        return found and is_name(node.value, ".".join(parents))
    return isinstance(node, ast.Name) and node.id == last
