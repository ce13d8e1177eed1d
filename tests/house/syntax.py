"""The syntax of modules, parsed once for all tests that look at it."""

import ast
from functools import cache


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
