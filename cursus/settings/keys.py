"""Find the setting that each key of a configuration file means.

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


def _letters(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())


_KEYS: Final = {
    _letters(name): key
    for name, key in (
        *((name, key) for key, s in SETTINGS.items() for name in (key, s.json_key)),
        *((f"distribution.{key}", key) for key in SETTINGS if key.startswith("advertised")),
        *((name, CLUSTER) for name in (CLUSTER, "enable_distribution")),
        *((name, CLUSTER) for name in ("distribution.enabled", "distribution.enable")),
        *ALIASES.items(),
    )
}
_IGNORED: Final = frozenset(map(_letters, WITHOUT_EFFECT))
#: Beginnings of the keys that only a cluster uses.
_OF_CLUSTERS: Final = re.compile(r"raft|internal|distribution(?!enable|mode|$)")
#: Words of an unknown key that was probably meant to guard data or access.
_GUARDING: Final = re.compile(
    r"\b(retention|cleanup policy|sasl|m?tls|ssl|auth|authentication|distribut\w+|cluster mode"
    r"|cluster enabled?|enabled? cluster|bind|listen|listeners)\b"
)


def entries(
    members: Mapping[str, Node], warnings: list[str], section: str = "", shared: bool = False
) -> Iterator[tuple[str, str, Node]]:
    """Yield the typed name, the key and the value of each setting, and warn about other keys.

    Raises :class:`ConfigError` for an unknown key that it would be dangerous to ignore.
    """
    for typed, node in members.items():
        name = safe_text(section + typed, 120)
        letters = _letters(section + typed)
        bare = letters.removeprefix("broker")
        key = _KEYS.get(letters) or _KEYS.get(bare)
        if key is not None:
            yield name, key, node
        elif isinstance(node.value, dict):
            yield from entries(node.value, warnings, f"{section}{typed}.", shared or node.shared)
        elif bare in _IGNORED or _OF_CLUSTERS.match(bare):
            warnings.append(f"{name} has no effect in this broker")
        elif not bare:
            node.members(f"{name}: settings by name")
        elif not (shared or node.shared):  # an anchor takes effect where its alias is
            if node.value and not node.null:
                _refuse_if_guarding(name, bare)
            elif ":" in typed or "=" in typed:
                raise ConfigError("a key has no value; write 'name: value', with a space")
            warnings.append(f"{name} is not a setting")


def refuse_misplaced(members: Mapping[str, Node]) -> None:
    """Refuse a setting of the broker that is indented so far that it is part of a list entry."""
    for typed in members:
        if key := _KEYS.get(_letters(typed)):
            raise ConfigError(f"{key} is a setting of the broker; indent it less")


def _refuse_if_guarding(name: str, letters: str) -> None:
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    close = [_KEYS[found] for found in get_close_matches(letters, _KEYS, 1, 0.8)]
    if _GUARDING.search(words) or set(close) & {*GUARDED, CLUSTER}:
        advice = f"did you mean {close[0]}?" if close else "see docs/broker-reference.md"
        raise ConfigError(
            f"{name} is not a setting, and ignoring it could delete data or open access; {advice}"
        )
