"""Say in a sentence what an operation did, for ``operations.description``.

The row names the topic, the group and the actor, so the sentence does not. Anybody can have edited
the line, so no value is trusted to have its usual type.
"""

import json
from collections.abc import Iterable
from typing import Any, Final

from cursus.console.display import shorten
from cursus.console.terminal import format_quantity, format_range
from cursus.formats.history import Operation

_MAX_ITEMS: Final = 6
_MAX_VALUE_LENGTH: Final = 80


def describe_operation(operation: Operation) -> str:
    """Return a sentence such as "Changed retention_hours from 168 to 1."."""
    old, new, details = operation.old or {}, operation.new or {}, operation.details or {}
    changes = [f"{_show(it)} from {_show(old.get(it))} to {_show(new.get(it))}" for it in old | new]
    match operation.kind:
        case "topic_created":
            settings = (f"{_show(name)} = {_show(value)}" for name, value in new.items())
            return f"Created the topic{_list(' with ', settings)}."
        case "topic_changed":
            return f"Changed{_list(' ', changes) or ' the topic'}."
        case "topic_truncated":
            return f"Truncated the topic{_describe_removed(details)}."
        case "topic_deleted":
            return f"Deleted the topic{_describe_removed(details)}."
        case "group_deleted":
            offsets = (f"{_show(offset)} in partition {_show(it)}" for it, offset in old.items())
            return f"Deleted the group{_list(', which stood at ', offsets)}."
        case "offsets_reset" | "group_moved":
            verb = "Restored saved offsets, which moved" if details.get("restored") else "Moved"
            return f"{verb}{_list(' ', (f'partition {it}' for it in changes)) or ' offsets'}."
        case "repair":
            files = details.get("files")
            paths = _list("", map(_show, files)) if isinstance(files, list) else ""
            return f"Repaired {_count(details.get('records'), 'record') or paths or 'a file'}."
        case "records_kept":
            return f"Kept {_count(details.get('records'), 'corrupt record') or 'corrupt records'}."
        case "orphan_archived":
            return "Moved the orphaned directory to an archive."
        case "forgotten":
            return "The history was full, and has dropped operations up to this time."


def _describe_removed(details: dict[str, Any]) -> str:
    offsets, groups, text = details.get("offsets"), details.get("groups"), ""
    if isinstance(offsets, dict):
        spans = (f"{_show_span(span)} of partition {_show(it)}" for it, span in offsets.items())
        text += _list(", which removed ", spans)
    if isinstance(groups, dict):
        text += _list(f". This ended the group{'s' * (len(groups) > 1)} ", map(_show, groups))
    return text


def _show_span(span: object) -> str:
    match span:
        case [int(start), int(end)]:
            return format_range("offset", start, end - 1)
    return _show(span)


def _count(number: object, noun: str) -> str:
    return format_quantity(number, noun) if isinstance(number, int) else ""


def _list(prefix: str, items: Iterable[str]) -> str:
    """Join the items behind the prefix. Without items, the result is empty."""
    shown = list(items)
    if len(shown) > _MAX_ITEMS:
        shown[_MAX_ITEMS - 1 :] = [f"{len(shown) - _MAX_ITEMS + 1:,} more"]
    return prefix + " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1]))) if shown else ""


def _show(value: object) -> str:
    if value is None:
        return "none"
    text = value if isinstance(value, str) and value else json.dumps(value, ensure_ascii=False)
    return shorten(text, _MAX_VALUE_LENGTH)
