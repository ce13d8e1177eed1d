"""Split a statement into its selects, and each select into its tables and conditions.

This is as much of a parser as :mod:`inspect_db.sql.conditions` needs. It accepts any text, because
SQLite reports the errors. A statement becomes a *tree*: a tuple of tokens, in which each pair of
brackets and each ``case`` is a tuple of its own.
"""

from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from inspect_db.syntax.lexer import tokens_of

type Tree = tuple[str | Tree, ...]

#: A deeper statement is not analysed, which keeps the recursion within Python's limit.
_MAX_DEPTH: Final = 50
_COMPOUNDS: Final = frozenset(("union", "intersect", "except", ";"))
_AFTER_WHERE: Final = frozenset(("group", "having", "window", "order", "limit"))
_JOIN_KINDS: Final = frozenset(("inner", "cross", "left", "right", "full", "outer", "natural"))
#: In quotes, these words are names. They keep their quotes, so that they split nothing.
_KEYWORDS: Final = _COMPOUNDS.union(
    _AFTER_WHERE,
    _JOIN_KINDS,
    ["select", "with", "from", "join", "on", "using", "where", "as", "indexed", "case", "end"],
    ["and", "or", "not", "in", "is", "between", "like", "glob", "escape", "collate"],
)


class Source(NamedTuple):
    """An item of a ``from`` clause. A subquery or a function has no ``name``."""

    schema: str
    name: str | None
    alias: str | None
    is_left_joined: bool
    on: Tree
    using: Tree


class Select(NamedTuple):
    """One select. Only its ``expressions`` can have subqueries that refer to its ``sources``.

    The other subqueries are in ``inputs``: its common table expressions and its ``from`` clause.
    """

    sources: list[Source]
    where: Tree
    inputs: Tree
    expressions: Tree


class TooComplexError(Exception):
    """The statement has a form whose conditions are not analysed."""


def read_tree(sql: str) -> Tree:
    """Return the tokens of a statement. All but strings and parameters are in lower case."""
    stack: list[list[str | Tree]] = [[]]
    for match in tokens_of(sql):
        word = _normalise(match[0])
        if word in {"(", "case"}:
            stack.append([] if word == "(" else [word])
            if len(stack) > _MAX_DEPTH:
                raise TooComplexError
        elif len(stack) > 1 and word == ("end" if stack[-1][:1] == ["case"] else ")"):
            closed = tuple(stack.pop())
            stack[-1].append(closed)
        elif word == "from" and stack[-1][-1:] == ["distinct"]:
            stack[-1].append("distinct from")  # an operator, which begins no clause
        else:
            stack[-1].append(word)
    if len(stack) > 1:
        raise TooComplexError
    return tuple(stack[0])


def _normalise(token: str) -> str:
    if token[0] in "':@$":
        return token
    name = token[1:-1].lower() if token[0] in '"`[' else None
    is_plain_name = name is not None and name.isidentifier() and name not in _KEYWORDS
    return name if name and is_plain_name else token.lower()


def split(tree: Tree, separators: Container[object]) -> list[Tree]:
    """Split a tree at its own ``separators``. The ``and`` of a ``between`` is none."""
    parts, start, open_betweens = [], 0, 0
    for index, node in enumerate(tree):
        if node == "between":
            open_betweens += 1
        elif node == "and" and open_betweens:
            open_betweens -= 1
        elif isinstance(node, str) and node in separators:
            parts.append(tree[start:index])
            start = index + 1
    return [*parts, tree[start:]]


def flatten(tree: Tree) -> list[str]:
    """Return the tokens of a tree with their brackets."""
    return [
        word
        for node in tree
        for word in ([node] if isinstance(node, str) else ["(", *flatten(node), ")"])
    ]


def iter_selects(tree: Tree) -> Iterator[Tree]:
    """Yield the outermost selects in a tree, such as both sides of a ``union``."""
    if "select" in tree:
        yield from split(tree, _COMPOUNDS)
        return
    for node in tree:
        if isinstance(node, tuple):
            yield from iter_selects(node)


def read_select(tree: Tree) -> Select:
    """Return the parts of one select. Raises :class:`TooComplexError` for unusual joins."""
    start = tree.index("select") if "select" in tree else 0
    columns, *after_from = split(tree[start:], {"from"})
    if len(after_from) > 1:
        raise TooComplexError
    body, *later_clauses = split(after_from[0] if after_from else (), _AFTER_WHERE)
    joins, where, *_ = *split(body, {"where"}), ()
    if "right" in joins or "full" in joins:  # these keep rows that fail earlier conditions
        raise TooComplexError
    sources, inputs, is_left_joined = [], tree[:start], False
    for item in filter(None, split(joins, {",", "join"})):
        # The words before ``join`` are at the end of the previous item.
        end = len(item)
        while end and item[end - 1] in _JOIN_KINDS:
            end -= 1
        head, on, *_ = *split(item[:end], {"on"}), ()
        head, using, *_ = *split(head, {"using"}), ()
        sources.append(Source(*_read_names(head), is_left_joined, on, using))
        inputs += head
        is_left_joined = "left" in item[end:]
    expressions = (columns[1:], where, *later_clauses, *(source.on for source in sources))
    return Select(sources, where, inputs, expressions)


def _read_names(head: Tree) -> tuple[str, str | None, str | None]:
    """Return the schema, the name and the alias of an item in a ``from`` clause."""
    schema = "main"
    names = [node for node in split(head, {"indexed", "not"})[0] if node != "as"]
    if names[1:2] == ["."]:
        schema, names = str(names[0]), names[2:]
    if any(isinstance(name, str) and not name.isidentifier() for name in names):
        raise TooComplexError  # such a name has several spellings
    match names:
        case [str(name)]:
            return schema, name, name
        case [str(name), str(alias)]:
            return schema, name, alias
        case [str(function), tuple(), *aliases]:
            return schema, None, str([function, *aliases][-1])
        case [tuple(subquery), *aliases] if "select" in subquery or "values" in subquery:
            return schema, None, str(aliases[0]) if aliases else None
    raise TooComplexError  # a join in brackets
