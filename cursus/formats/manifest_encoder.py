"""Encode a manifest again and again, without encoding its unchanged topics again.

Source: docs/spec/manifest.md, section 2.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from cursus.formats.topic_manifest import MAX_BYTES, TopicDefinition, encode

#: The text before and after the list of topics.
_HEAD, _TAIL = encode(()).split(b"[]")
_BEFORE: Final = _HEAD + b"[\n"
_AFTER: Final = b"\n  ]" + _TAIL


class ManifestEncoder:
    """Gives the same results and errors as :func:`cursus.formats.topic_manifest.encode`."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[TopicDefinition, bytes]] = {}

    def encode(self, definitions: Mapping[str, TopicDefinition]) -> bytes:
        """Encode definitions, which are given by name."""
        entries = self._entries
        for name, definition in definitions.items():
            if name not in entries or entries[name][0] is not definition:
                entries[name] = definition, encode([definition])[len(_BEFORE) : -len(_AFTER)]
        if len(entries) > len(definitions):
            entries = self._entries = {name: entries[name] for name in definitions}
        topics = b",\n".join([entries[name][1] for name in sorted(entries)])
        if not topics or len(_BEFORE) + len(topics) + len(_AFTER) > MAX_BYTES:
            return encode(definitions.values())
        return b"".join((_BEFORE, topics, _AFTER))
