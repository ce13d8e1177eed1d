"""Map the keys of a configuration file to settings, for ``load``.

Only the letters and digits of a key count, together with those of the sections around it. So
``log_dir``, ``log.dir``, ``logDir`` and ``dir`` below ``log:`` are one setting.

Source: docs/spec/broker.md, section 6.2; docs/spec/README.md, decision 88.
"""

import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Final

from cursus.console.display import safe_text
from cursus.settings.document import Node
from cursus.settings.table import ALIASES, SAFETY_SETTINGS, SETTINGS, WITHOUT_EFFECT, ConfigError

#: The key that asks for cluster mode. It is no setting, because it can only be false.
CLUSTER_MODE_KEY: Final = "enabled_distribution"


def _normalize(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())


def _list_spellings() -> Iterator[tuple[str, str]]:
    """Yield each name that a file may use, with its canonical key."""
    for key, setting in SETTINGS.items():
        yield key, key
        yield setting.json_key, key
        if key.startswith("advertised"):
            yield f"distribution.{key}", key
    yield CLUSTER_MODE_KEY, CLUSTER_MODE_KEY
    for name in ("enable_distribution", "distribution.enabled", "distribution.enable"):
        yield name, CLUSTER_MODE_KEY
    yield from ALIASES.items()


_CANONICAL_KEYS: Final = {_normalize(name): key for name, key in _list_spellings()}
_IGNORED: Final = frozenset(map(_normalize, WITHOUT_EFFECT))
#: Beginnings of the keys that only a cluster uses.
_CLUSTER_PREFIXES: Final = re.compile(r"raft|internal|distribution(?!enable|mode|$)")
#: Words that suggest that an unknown key was meant to protect data or restrict access.
_SAFETY_WORDS: Final = re.compile(
    r"\b(retention|cleanup policy|sasl|m?tls|ssl|auth|authentication|distribut\w+|cluster mode"
    r"|cluster enabled?|enabled? cluster|bind|listen|listeners)\b"
)


def find_settings(
    fields: Mapping[str, Node], warnings: list[str], section: str = "", in_anchor: bool = False
) -> Iterator[tuple[str, str, Node]]:
    """Yield each setting as its name in the file, its canonical key and its value.

    For example, ``broker: {logDir: /data}`` yields ``("broker.logDir", "log_dir", node)``. The
    section ``broker`` is optional. ``section`` is the prefix of the keys in a recursive call.

    An unknown key adds a text to ``warnings``, or raises :class:`ConfigError` if it would be
    dangerous to ignore. The exception is a key inside a YAML anchor (``in_anchor``): such a block
    is a template, which takes effect only where an alias refers to it.
    """
    for raw_key, node in fields.items():
        name = safe_text(section + raw_key, 120)
        normalized = _normalize(section + raw_key)
        unprefixed = normalized.removeprefix("broker")
        key = _CANONICAL_KEYS.get(normalized) or _CANONICAL_KEYS.get(unprefixed)
        if key is not None:
            yield name, key, node
        elif isinstance(node.value, dict):
            yield from find_settings(
                node.value, warnings, f"{section}{raw_key}.", in_anchor or node.is_anchored
            )
        elif unprefixed in _IGNORED or _CLUSTER_PREFIXES.match(unprefixed):
            warnings.append(f"{name} has no effect in this broker")
        elif not unprefixed:
            # The key ``broker`` alone must be a section or empty. This call raises otherwise.
            node.as_mapping(f"{name}: settings by name")
        elif not (in_anchor or node.is_anchored):  # an anchor takes effect where its alias is
            if node.value and not node.is_null:
                _refuse_if_safety_related(name, unprefixed)
            elif ":" in raw_key or "=" in raw_key:
                raise ConfigError("a key has no value; write 'name: value', with a space")
            warnings.append(f"{name} is not a setting")


def refuse_misplaced(fields: Mapping[str, Node]) -> None:
    """Refuse a setting of the broker that is indented so far that it is part of a list entry."""
    for raw_key in fields:
        if key := _CANONICAL_KEYS.get(_normalize(raw_key)):
            raise ConfigError(f"{key} is a setting of the broker; indent it less")


def _refuse_if_safety_related(name: str, normalized: str) -> None:
    """Reject an unknown key that looks like a setting for retention or security."""
    # Split the name into words, at punctuation and at the capitals of camelCase.
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    similar = [
        _CANONICAL_KEYS[match]
        for match in get_close_matches(normalized, _CANONICAL_KEYS, n=1, cutoff=0.8)
    ]
    if _SAFETY_WORDS.search(words) or set(similar) & {*SAFETY_SETTINGS, CLUSTER_MODE_KEY}:
        advice = f"did you mean {similar[0]}?" if similar else "see docs/broker-reference.md"
        raise ConfigError(
            f"{name} is not a setting, and ignoring it could delete data or open access; {advice}"
        )
