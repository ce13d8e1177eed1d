"""Parse a user-written YAML or JSON file into nodes, without guessing the types of its values.

YAML would turn the topic ``on`` into true, ``010`` into 8 and ``1.10`` into 1.1. Here every value
keeps its text, and the setting decides what the text means. These files contain tokens, so a
syntax error gives a line and a column, and never quotes the file.
"""

import json
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import yaml

from cursus.formats.json import user_json
from cursus.formats.utf8 import NOT_UTF8
from cursus.host.user_files import read_limited
from cursus.settings.table import ConfigError

MAX_BYTES: Final = 4 << 20
#: A few lines of aliases can stand for billions of values.
MAX_VALUES: Final = 200_000
_MAX_DEPTH: Final = 32
#: At the start of a line, or after a colon, comma or hyphen.
_NO_BREAK_SPACE: Final = re.compile("(^|[:,-]) *\u00a0")
_TAG: Final = "tag:yaml.org,2002:"
_TEXT_TAGS: Final = {
    _TAG + name for name in ("str", "int", "float", "bool", "null", "timestamp", "value")
}


@dataclass(frozen=True, slots=True)
class Node:
    """A value in a document.

    ``is_null`` marks an empty value, ``null`` and ``~``. ``is_anchored`` marks a value that a
    YAML alias refers to, at the place of its anchor.
    """

    value: str | list[Node] | dict[str, Node]
    quoted: bool = False
    is_null: bool = False
    is_anchored: bool = False

    def raw_text(self) -> str:
        """Return the text as the user wrote it, even if it is ``null``."""
        if not isinstance(self.value, str):
            raise ConfigError("a single value is expected, not a list or a section")
        return self.value

    def text(self) -> str:
        """Return the text, which is empty for null."""
        return "" if self.is_null else self.raw_text()

    def as_list(self) -> list[Node]:
        """Return the items of a list, or no items for null."""
        if self.is_null:
            return []
        if not isinstance(self.value, list):
            raise ConfigError("a list is expected, such as [a, b]")
        return self.value

    def as_mapping(self, description: str) -> dict[str, Node]:
        """Return the fields of a mapping, or none for null. ``description`` is for the error."""
        if self.is_null:
            return {}
        if not isinstance(self.value, dict):
            raise ConfigError(f"{description} are expected, each written as 'name: value'")
        return self.value


NULL: Final = Node("", is_null=True)


def read(path: str) -> Node:
    """Read a file: JSON if its name ends in ``.json``, otherwise YAML.

    Raises ``OSError`` and :class:`ConfigError`.
    """
    parse = _parse_json if path.lower().endswith(".json") else _parse_yaml
    try:
        return parse(read_limited(path, MAX_BYTES))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except RecursionError:
        raise ConfigError("the values are nested too deeply") from None


def from_python(value: object) -> Node:
    """Take a value as if a JSON file contained it. A path is text. Raises :class:`ConfigError`."""
    try:
        return _parse_json(json.dumps(value, default=os.fspath).encode())
    except TypeError, ValueError, RecursionError:
        raise ConfigError(
            "give text, a path, a number, a bool, or a list or dict of them"
        ) from None


def _unique_fields(pairs: Iterable[tuple[str, Node]]) -> dict[str, Node]:
    fields: dict[str, Node] = {}
    for key, value in pairs:
        if key in fields:
            raise ConfigError(f"the key {key!r} is repeated")
        fields[key] = value
    return fields


# -- JSON ------------------------------------------------------------------------------------


def _parse_json(data: bytes) -> Node:
    def build_mapping(pairs: list[tuple[str, Any]]) -> Node:
        return Node(_unique_fields((key, _convert_json_value(value)) for key, value in pairs))

    root = user_json.parse(
        data, object_pairs_hook=build_mapping, parse_int=Node, parse_float=Node, parse_constant=Node
    )
    return _convert_json_value(root)


def _convert_json_value(value: Node | list[Any] | str | bool | None) -> Node:
    if isinstance(value, list):
        return Node([_convert_json_value(item) for item in value])
    if isinstance(value, bool):
        return Node(str(value).lower())
    if isinstance(value, str):
        return Node(value, quoted=True)
    # The parser's hooks have converted numbers and objects already.
    return NULL if value is None else value


# -- YAML ------------------------------------------------------------------------------------


def _parse_yaml(data: bytes) -> Node:
    try:
        roots = [n for n in yaml.compose_all(data, yaml.SafeLoader) if n.tag != _TAG + "null"]
    except yaml.reader.ReaderError as error:
        raise ConfigError(_explain_unreadable_text(data, error)) from None
    except yaml.MarkedYAMLError as error:
        raise ConfigError(_explain_syntax_error(error)) from None
    except ValueError, OverflowError:
        raise ConfigError("not valid YAML; put single quotes around a value with \\U") from None
    if len(roots) > 1:
        raise ConfigError(
            f"{_format_position(roots[1])}: a second document begins; remove the line ---"
        )
    return _convert_yaml_node(roots[0], _find_aliased_nodes(roots[0])) if roots else NULL


def _explain_unreadable_text(data: bytes, error: yaml.reader.ReaderError) -> str:
    if error.encoding != "unicode":  # decoding has failed, and the position counts bytes
        line = data.count(b"\n", 0, error.position) + 1
        return f"line {line}: {NOT_UTF8}"
    if error.character == 0:  # a binary file, or UTF-16 without a byte order mark
        return NOT_UTF8
    return f"character {error.position + 1}: not valid YAML; remove the control character"


def _explain_syntax_error(error: yaml.MarkedYAMLError) -> str:
    """Return the position of an error, with advice for the common mistakes of pasting."""
    # The scanner notices a missing colon or quote only on a later line.
    start_mark = error.context_mark if isinstance(error, yaml.scanner.ScannerError) else None
    mark = start_mark or error.problem_mark
    assert mark is not None
    assert mark.buffer is not None
    lines = mark.buffer.removeprefix("\ufeff").splitlines()[: mark.line + 1]
    # YAML takes a no-break space for a letter, and may fail only on a later line.
    with_space = [n for n, line in enumerate(lines, 1) if _NO_BREAK_SPACE.search(line)]
    if with_space:
        advice = f"replace the no-break space in line {with_space[0]} with a normal space"
    elif lines[-1].startswith("```"):
        advice = "remove the Markdown fence"
    elif set(lines[-1]) & set("“”‘’"):
        advice = "replace the curly quotes with straight quotes"
    elif mark.buffer.startswith("\t", mark.pointer):
        advice = "use spaces instead of tabs"
    else:
        advice = (
            "check the indentation and the space after each colon, and put single quotes around a "
            "value with special characters"
        )
    return f"line {mark.line + 1}, column {mark.column + 1}: not valid YAML; {advice}"


def _format_position(node: yaml.Node) -> str:
    return f"line {node.start_mark.line + 1}, column {node.start_mark.column + 1}"


def _find_aliased_nodes(root: yaml.Node) -> set[yaml.Node]:
    """Return the nodes that aliases refer to, and check the size of the expanded document."""
    seen: set[yaml.Node] = set()
    aliased: set[yaml.Node] = set()
    # The stack has pairs of node and depth. Only an alias makes a node appear a second time.
    stack = [(root, 0)]
    count = 0
    while stack:
        node, depth = stack.pop()
        if node in seen:
            aliased.add(node)
        seen.add(node)
        count += 1
        if count + len(stack) > MAX_VALUES:
            raise ConfigError(f"the file has more than {MAX_VALUES:,} values")
        if depth > _MAX_DEPTH:
            raise ConfigError("the values are nested too deeply")
        if isinstance(node, yaml.MappingNode):
            stack += [(value, depth + 1) for _, value in node.value]
        elif isinstance(node, yaml.SequenceNode):
            stack += [(item, depth + 1) for item in node.value]
    return aliased


def _convert_yaml_node(node: yaml.Node, aliased: set[yaml.Node]) -> Node:
    # An anchor comes before its aliases, which are the same node.
    is_anchored = node in aliased
    aliased.discard(node)
    if isinstance(node, yaml.ScalarNode):
        if node.tag not in _TEXT_TAGS:
            raise ConfigError(
                f"{_format_position(node)}: YAML tags are not supported; quote the value"
            )
        # A scalar has a ``style`` if it is quoted or a block.
        return Node(
            node.value,
            quoted=bool(node.style),
            is_null=node.tag == _TAG + "null",
            is_anchored=is_anchored,
        )
    if isinstance(node, yaml.SequenceNode):
        return Node(
            [_convert_yaml_node(item, aliased) for item in node.value], is_anchored=is_anchored
        )
    merged: dict[str, Node] = {}
    own_fields = []
    for key, value in node.value:
        if not isinstance(key, yaml.ScalarNode):
            raise ConfigError(
                f"{_format_position(key)}: a name is expected; is this an unfilled template?"
            )
        child = _convert_yaml_node(value, aliased)
        if key.tag == _TAG + "merge":  # the key ``<<``; earlier sources and own fields win
            for source in child.value if isinstance(child.value, list) else [child]:
                merged = source.as_mapping(f"{_format_position(key)}: values to merge") | merged
        elif key.value.startswith("\u00a0"):
            raise ConfigError(
                f"{_format_position(key)}: indent with normal spaces, not no-break spaces"
            )
        elif key.value.startswith("\ufeff"):  # invisible, as after joining two files
            raise ConfigError(f"{_format_position(key)}: remove the byte order mark")
        else:
            own_fields.append((key.value, child))
    return Node(merged | _unique_fields(own_fields), is_anchored=is_anchored)
