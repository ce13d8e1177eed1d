"""Map the keys of a configuration file to settings, for ``sources``.

Only the letters and digits of a key count, together with those of the sections around it. So
``log_dir``, ``log.dir``, ``logDir`` and ``dir`` below ``log:`` are one setting.

Source: docs/spec/broker.md, section 6.2; docs/spec/README.md, decision 88.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Final, NamedTuple

from cursus.console.display import safe_text
from cursus.settings import lookalikes
from cursus.settings.document import Node
from cursus.settings.table import ALIASES, SETTINGS, WITHOUT_EFFECT, ConfigError

#: The key that asks for cluster mode. It is no setting, because it can only be false.
CLUSTER_MODE_KEY: Final = "enabled_distribution"
#: Stands for each key of upstream Cursus that this broker accepts but ignores.
NO_EFFECT: Final = "without effect"


class Entry(NamedTuple):
    """A value in a file, with its name there, and its canonical key or ``None`` if unknown."""

    name: str
    key: str | None
    node: Node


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
    for name in WITHOUT_EFFECT - {CLUSTER_MODE_KEY}:
        yield name, NO_EFFECT


_CANONICAL_KEYS: Final = {_normalize(name): key for name, key in _list_spellings()}
_KEYS_BY_OPTION: Final = {_normalize(it.flag): key for key, it in SETTINGS.items() if it.flag}
#: Beginnings of the keys that only a cluster uses.
_CLUSTER_PREFIXES: Final = re.compile(r"raft|internal|distribution(?!enable|mode|$)")


def list_entries(fields: Mapping[str, Node]) -> list[Entry]:
    """Return the entries of a file, without those that only name a value for YAML aliases."""
    entries = list(_find_entries(fields))
    values = {entry.key: entry.node.value for entry in entries}

    def is_template(entry: Entry) -> bool:
        if entry.key is not None or not entry.node.is_anchored:
            return False
        # With `log_dirs: &d /data`, the owner expects the data there, whatever uses the alias.
        intended = find_intended(entry.name)
        return intended is None or values.get(intended) == entry.node.value

    return [entry for entry in entries if not is_template(entry)]


def _find_entries(
    fields: Mapping[str, Node], section: str = "", in_anchor: bool = False
) -> Iterator[Entry]:
    """Yield the entries of a file, also those inside sections.

    For example, ``broker: {logDir: /data}`` yields ``("broker.logDir", "log_dir", node)``. The
    section ``broker`` is optional. ``section`` is the prefix of the keys in a recursive call.

    An unknown key inside an anchored block (``in_anchor``) is left out. Such a block is a template,
    which takes effect only where an alias refers to it.
    """
    for raw_key, node in fields.items():
        # After a colon without a space, the key includes its value, which may be a token.
        name = re.sub("([:=]).+", r"\1…", safe_text(section + raw_key, 120))
        normalized = _normalize(section + raw_key)
        unprefixed = normalized.removeprefix("broker")
        if key := _CANONICAL_KEYS.get(normalized) or _CANONICAL_KEYS.get(unprefixed):
            yield Entry(name, key, node)
        elif isinstance(node.value, dict):
            is_template = in_anchor or node.is_anchored
            yield from _find_entries(node.value, f"{section}{raw_key}.", is_template)
        elif _CLUSTER_PREFIXES.match(unprefixed):
            yield Entry(name, NO_EFFECT, node)
        elif not unprefixed:
            # The key ``broker`` alone must be a section or empty. This call raises otherwise.
            node.as_mapping(f"{name}: settings by name")
        elif not in_anchor:
            yield Entry(name, None, node)


def is_retention_time(name: str) -> bool:
    """Is this the setting with which upstream Cursus stores the append time in each record?"""
    return _normalize(name).removeprefix("broker") == "logretentiontimeenabled"


def find_intended(name: str) -> str | None:
    """Return the key that an unknown name was probably meant to be."""
    if key := _CANONICAL_KEYS.get(_normalize(f"broker.{name}")):
        return key
    # With the prefix, a word as common as "listeners" can only be meant for the broker.
    if key := lookalikes.find_by_other_name(f"broker.{name}"):
        return key
    candidates = [spelling for spelling, key in _CANONICAL_KEYS.items() if key != NO_EFFECT]
    normalized = _normalize(name)
    if key := _KEYS_BY_OPTION.get(normalized.removeprefix("broker")):
        return key
    without_section = _normalize(name.partition(".")[2])
    for form in (normalized, normalized.removeprefix("broker"), without_section):
        if similar := get_close_matches(form, candidates, n=1, cutoff=0.8):
            return _CANONICAL_KEYS[similar[0]]
    return None


def refuse_unknown_fields(fields: Mapping[str, Node], known: Sequence[str]) -> None:
    """Refuse a field that an entry of a list does not have."""
    for name in fields:
        if name in known:
            continue
        if _normalize(name) in _CANONICAL_KEYS:
            raise ConfigError(f"{name} is a setting of the broker; indent it less")
        mistake = f"is not one of {', '.join(known)}"
        # A name with punctuation may include a value, as in {token:ab}.
        is_misspelt = name.isalpha() and get_close_matches(name.lower(), known, cutoff=0.8)
        if "token" in known and not is_misspelt:
            # In {token: ab,cd}, YAML ends the token at the comma, so the name must stay secret.
            advice = "put a space after each colon, and quote a value that contains a comma"
            raise ConfigError(f"a key {mistake}; {advice}")
        raise ConfigError(f"{safe_text(name, 120)} {mistake}")
