"""Find the calls that a mutant can delete, and delete one.

A deleted call stays in the source, but never runs. Its function thus keeps its lines, its closure
and its nested functions, which ``runner.replace_source`` needs.
"""

import ast
import re
from collections.abc import Iterator

#: A function syncs if its name begins with this verb, as ``fsync`` and ``_sync_parents`` do.
SYNC = re.compile(r"_?(f|fdata)?sync(?!_error)(_\w+)?")
#: Logging, metrics and progress decide nothing. Any part of the dotted name may match.
REPORTING = re.compile(r"_?(logger|logging|warnings|metrics|progress|stage|tick|log_(?!dir)\w+)")

#: The name of a function, and an expression in it.
Place = tuple[str, ast.expr]


def find_statements(source: str) -> Iterator[Place]:
    """Yield each statement that is a call or an awaited call, unless it only reports."""
    for function, node in _walk_functions(ast.parse(source)):
        if isinstance(node, ast.Expr):
            call = node.value.value if isinstance(node.value, ast.Await) else node.value
            if isinstance(call, ast.Call) and not _only_reports(call):
                yield function, node.value


def find_syncs(source: str) -> Iterator[Place]:
    """Yield each call that syncs, and each function that syncs and is passed to another."""
    awaits: dict[ast.expr, ast.expr] = {}
    for function, node in _walk_functions(ast.parse(source)):
        if isinstance(node, ast.Await):
            awaits[node.value] = node
        elif isinstance(node, ast.Call):
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            # On macOS, fcntl syncs.
            if _is_sync(node.func) or any(_name(it).endswith("FSYNC") for it in arguments):
                yield function, awaits.get(node, node)
            yield from ((function, it) for it in arguments if _is_sync(it))


def delete_call(source: str, node: ast.expr) -> str:
    """Skip a call, or replace a function that is passed on with one that does nothing."""
    prefix = b"[] and " if isinstance(node, ast.Call | ast.Await) else b"''.format or "
    lines = source.encode().splitlines(keepends=True)  # a column counts bytes
    line = lines[node.lineno - 1]
    lines[node.lineno - 1] = line[: node.col_offset] + prefix + line[node.col_offset :]
    return b"".join(lines).decode()


def _only_reports(call: ast.Call) -> bool:
    return any(map(REPORTING.fullmatch, ast.unparse(call.func).split(".")))


def _is_sync(node: ast.expr) -> bool:
    return bool(SYNC.fullmatch(_name(node)))


def _name(node: ast.expr) -> str:
    return getattr(node, "attr", "") or getattr(node, "id", "")


def _walk_functions(node: ast.AST, function: str = "") -> Iterator[tuple[str, ast.AST]]:
    """Yield each node that is inside a function, with the name of the innermost one."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    for child in ast.iter_child_nodes(node):
        if function:
            yield function, child
        yield from _walk_functions(child, function)
