"""Map the keys of a configuration file to settings, for ``load``.

Only the letters and digits of a key count, together with those of the sections around it. So
``log_dir``, ``log.dir``, ``logDir`` and ``dir`` below ``log:`` are one setting.

Source: docs/spec/broker.md, section 6.2; docs/spec/README.md, decision 88.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Final

from cursus.console.display import safe_text
from cursus.settings.document import Node
from cursus.settings.table import ALIASES, GUARDED, SETTINGS, WITHOUT_EFFECT, ConfigError

#: The key that asks for cluster mode. It is no setting, because it can only be false.
CLUSTER: Final = "enabled_distribution"


def _normalize(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())


#: The canonical key for each normalised name that a file may use.
_KEYS: Final = {
    _normalize(name): key
    for name, key in (
        *((name, key) for key, s in SETTINGS.items() for name in (key, s.json_key)),
        *((f"distribution.{key}", key) for key in SETTINGS if key.startswith("advertised")),
        *((name, CLUSTER) for name in (CLUSTER, "enable_distribution")),
        *((name, CLUSTER) for name in ("distribution.enabled", "distribution.enable")),
        *ALIASES.items(),
    )
}
_IGNORED: Final = frozenset(map(_normalize, WITHOUT_EFFECT))
#: Beginnings of the keys that only a cluster uses.
_CLUSTER_PREFIXES: Final = re.compile(r"raft|internal|distribution(?!enable|mode|$)")
#: Words that suggest that an unknown key was meant to protect data or restrict access.
_SAFETY_WORDS: Final = re.compile(
    r"\b(retention|cleanup policy|sasl|m?tls|ssl|auth|authentication|distribut\w+|cluster mode"
    r"|cluster enabled?|enabled? cluster|bind|listen|listeners)\b"
)


def find_settings(
    fields: Mapping[str, Node], warnings: list[str], section: str = "", shared: bool = False
) -> Iterator[tuple[str, str, Node]]:
    """Yield each setting as its name in the file, its canonical key and its value.

    Warnings about other keys are appended to ``warnings``. ``section`` is the prefix of nested
    keys, and ``shared`` is true inside a YAML anchor.

    Raises :class:`ConfigError` for an unknown key that it would be dangerous to ignore.
    """
    for written, node in fields.items():
        name = safe_text(section + written, 120)
        letters = _normalize(section + written)
        unprefixed = letters.removeprefix("broker")
        key = _KEYS.get(letters) or _KEYS.get(unprefixed)
        if key is not None:
            yield name, key, node
        elif isinstance(node.value, dict):
            yield from find_settings(
                node.value, warnings, f"{section}{written}.", shared or node.shared
            )
        elif unprefixed in _IGNORED or _CLUSTER_PREFIXES.match(unprefixed):
            warnings.append(f"{name} has no effect in this broker")
        elif not unprefixed:
            # The key ``broker`` alone must be a section or empty. This call raises otherwise.
            node.members(f"{name}: settings by name")
        elif not (shared or node.shared):  # an anchor takes effect where its alias is
            if node.value and not node.null:
                _refuse_if_safety_related(name, unprefixed)
            elif ":" in written or "=" in written:
                raise ConfigError("a key has no value; write 'name: value', with a space")
            warnings.append(f"{name} is not a setting")


def refuse_misplaced(fields: Mapping[str, Node]) -> None:
    """Refuse a setting of the broker that is indented so far that it is part of a list entry."""
    for written in fields:
        if key := _KEYS.get(_normalize(written)):
            raise ConfigError(f"{key} is a setting of the broker; indent it less")


def _refuse_if_safety_related(name: str, letters: str) -> None:
    """Reject an unknown key that looks like a setting for retention or security."""
    # Split the name into words, at punctuation and at the capitals of camelCase.
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    # At most one known key, with a similarity of at least 0.8. ``GUARDED`` has the settings that
    # protect data or restrict access.
    similar = [_KEYS[match] for match in get_close_matches(letters, _KEYS, 1, 0.8)]
    if _SAFETY_WORDS.search(words) or set(similar) & {*GUARDED, CLUSTER}:
        advice = f"did you mean {similar[0]}?" if similar else "see docs/broker-reference.md"
        raise ConfigError(
            f"{name} is not a setting, and ignoring it could delete data or open access; {advice}"
        )
