"""Generate docs/api.md from the signatures and docstrings of the public Python interface.

Signatures and the ``#:`` comments of fields come from the source, because they do not survive an
import as they were written. The page is plain Markdown, so it also reads well in the repository.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Any

import cursus.client
from cursus.client import sync

#: The classes that a program begins with. The other names of the client follow alphabetically.
MAIN_CLASSES = ("Client", "Producer", "Consumer", "Transaction", "EventStore", "Record")
#: Members without an underscore that only the other parts of Cursus use.
INTERNAL = {
    "Client": "ask connect join leave list_components unique_name",
    "Database": "__init__",
    "Delivery": "__init__",
    "Transaction": "__init__",
}
TESTING = ("cursus.testing.Broker", "cursus.testing.BrokerFailure")
INSPECTOR = (
    "inspect_db.build",
    "inspect_db.load.BuildOptions",
    "inspect_db.open",
    "inspect_db.opened.Database",
    "inspect_db.opened.Answer",
    "inspect_db.models.engine",
    "inspect_db.models.NoteWarning",
    "inspect_db.failure.Failure",
)
_WIDTH = 88
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def format_docstring(text: str | None) -> str:
    """Convert the reStructuredText that our docstrings use to Markdown."""
    text = re.sub(r"\n\nSource: .*", "", inspect.cleandoc(text or ""), flags=re.DOTALL)
    text = re.sub(r"\s\(:mod:`[^`]+`\)", "", text)  # pointers into the implementation
    text = re.sub(r"`*docs/([\w-]+\.md)`*", r"[\1](\1)", text)
    text = re.sub(r":\w+:`~?([^`]+)`", r"`\1`", text).replace("``", "`")
    return re.sub(r"(?m)^::\n\n|(?<=:):$", "", text) + "\n"


def format_signature(name: str, function: _Function) -> str:
    """Return a code block with one parameter on each line, if they do not fit on one."""
    arguments = function.args

    def format_parameter(item: ast.arg, default: ast.expr | None = None) -> str:
        return ast.unparse(item) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + [*arguments.defaults]
    parameters = list(map(format_parameter, positional, defaults))
    if arguments.vararg or arguments.kwonlyargs:
        parameters.append(f"*{format_parameter(arguments.vararg) if arguments.vararg else ''}")
    parameters += map(format_parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        parameters.append(f"**{format_parameter(arguments.kwarg)}")
    parameters = [item for item in parameters if item not in {"self", "cls"}]
    head = f"{'await ' * isinstance(function, ast.AsyncFunctionDef)}{name}("
    result = ast.unparse(function.returns) if function.returns else "None"
    tail = ")" if result == "None" else f") -> {result}"
    text = f"{head}{', '.join(parameters)}{tail}"
    if len(text) > _WIDTH:
        text = "\n".join([head, *(f"    {item}," for item in parameters), tail])
    return f"```py\n{text}\n```\n"


def parse_source(value: Any) -> tuple[Any, list[str]]:
    """Return the syntax tree of a class or function, and its lines."""
    source = textwrap.dedent(inspect.getsource(value))
    return ast.parse(source).body[0], source.splitlines()


def _read_comment(lines: list[str], line_number: int) -> str:
    """Return the ``#:`` comment above a line."""
    words: list[str] = []
    while (line := lines[line_number - 2 - len(words)].strip()).startswith("#:"):
        words.insert(0, line[2:].strip())
    return " ".join(words)


def describe_members(name: str, kind: type) -> Iterator[str]:
    """Yield the fields and properties of a class as a list, and then its methods."""
    fields, methods = [], []
    skipped = set(INTERNAL.get(kind.__name__, "").split())
    for base in kind.__mro__:
        if not base.__module__.startswith(("cursus", "inspect_db")):
            continue
        tree, lines = parse_source(base)
        for node in tree.body:
            if not isinstance(node, ast.AnnAssign | _Function):
                continue
            member = node.name if isinstance(node, _Function) else ast.unparse(node.target)
            if member.startswith("_") or member in skipped:
                continue
            skipped.add(member)
            if isinstance(node, ast.AnnAssign):
                fields.append((ast.unparse(node), _read_comment(lines, node.lineno)))
            elif node.returns and any("property" in ast.unparse(it) for it in node.decorator_list):
                fields.append((f"{member}: {ast.unparse(node.returns)}", ast.get_docstring(node)))
            else:
                methods.append(node)
    if fields:
        yield "".join(f"- `{head}` {_join_lines(text)}".rstrip() + "\n" for head, text in fields)
    for node in methods:
        yield f"#### {name}.{node.name}\n"
        yield format_signature(node.name, node)
        yield format_docstring(ast.get_docstring(node))


def _join_lines(docstring: str | None) -> str:
    return " ".join(format_docstring(docstring).split())


def describe(name: str, value: Any) -> Iterator[str]:
    """Yield the section of a class or a function."""
    yield f"### {name}\n"
    short_name = name.rpartition(".")[2]
    tree, _ = parse_source(value)
    constructors = [node for node in tree.body if getattr(node, "name", "") == "__init__"]
    if "__init__" not in INTERNAL.get(short_name, ""):
        for function in constructors if inspect.isclass(value) else [tree]:
            yield format_signature(short_name, function)
    yield format_docstring(value.__doc__)
    if inspect.isclass(value):
        yield from describe_members(short_name, value)


def list_errors(parent: type, errors: dict[str, type], depth: int = 0) -> Iterator[str]:
    """Yield a nested list of the exceptions whose first base class is ``parent``."""
    for name, error in errors.items():
        first, *others = error.__bases__
        if first is parent:
            also = "".join(f" It is also a `{other.__name__}`." for other in others)
            yield f"{'    ' * depth}- **`{name}`**: {_join_lines(error.__doc__)}{also}"
            yield from list_errors(error, errors, depth + 1)


def api_page(note: str) -> str:
    """The page of the clients, their errors, the test broker and the inspector."""
    names = dict.fromkeys([*MAIN_CLASSES, *sorted(cursus.client.__all__)])
    values = {name: getattr(cursus.client, name) for name in names}
    errors = {
        name: value
        for name, value in values.items()
        if inspect.isclass(value) and issubclass(value, Exception)
    }
    lines = [
        "# Python API\n",
        note,
        "Look up the signatures of [the asyncio client](#cursusclient), [the sync client]"
        "(#cursusclientsync),\n[their errors](#errors), [the broker for tests](#cursustesting) and "
        "[the inspector](#inspect_db).\nTo learn the client, begin with [its guide](client.md). "
        "Times are in seconds, unless a name says otherwise.\n",
        "## cursus.client\n",
    ]
    for name, value in values.items():
        if name not in errors:
            lines += describe(name, value)
    blocking = [
        name for name in MAIN_CLASSES if getattr(sync, name, None) not in {None, values[name]}
    ]
    async_only = [
        f"`{name}.{member}`"
        for name in blocking
        for member in sorted({*dir(values[name])} - {*dir(getattr(sync, name))})
        if not member.startswith("_") and member not in INTERNAL.get(name, "").split()
    ]
    lines += [
        "## cursus.client.sync\n",
        f"This module has {', '.join(f'`{name}`' for name in blocking)} for programs without "
        "asyncio.\nThey take the same arguments. Leave out `await`, and write `with` and `for` in "
        "place of `async with` and `async for`.\n",
        f"Only the asyncio classes have {', '.join(async_only)}.\n",
        "## Errors\n",
        "Import these from `cursus.client`. The [client reference](client-reference.md#errors) "
        "says what to do after each.\n",
        *list_errors(Exception, errors),
        *list_errors(TypeError, errors),
        "",
    ]
    for title, paths in (("cursus.testing", TESTING), ("inspect_db", INSPECTOR)):
        lines.append(f"## {title}\n")
        for path in paths:
            lines += describe(path, resolve_name(path))
    return "\n".join(lines)
