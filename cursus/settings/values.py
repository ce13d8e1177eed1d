"""Parse the text of an option, variable or file entry into the value of a setting.

``sources`` calls :func:`from_text` and :func:`from_node`. Every function raises
:class:`ConfigError` for invalid input.

A :class:`Node` is a value from a YAML or JSON file that still has its original text.

Source: docs/spec/broker.md, sections 6.2, 6.5 and 6.6; docs/spec/README.md, decision 88.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from decimal import Decimal
from typing import Any, Final

from cursus.formats.arguments import to_flag
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.units import DURATIONS, parse_amount
from cursus.settings.document import NULL, Node
from cursus.settings.keys import refuse_unknown_fields
from cursus.settings.table import (
    HOURS_ADVICE,
    LOG_LEVELS,
    ConfigError,
    Setting,
    StaticGroup,
    User,
    parse_cleanup_policy,
)

PERMISSIONS: Final = ("admin", "topic.read", "topic.write", "group", "transaction", "*")
#: How a shell, Kubernetes and template engines write a value that is still to be filled in.
_PLACEHOLDER: Final = re.compile(r"\$\{.+\}|\$\(.+\)|\{\{.+\}\}")

#: Shorter units are left out, because "60m" may mean months, and would then delete records early.
_RETENTION_UNITS: Final = {name: ms for name, ms in DURATIONS.items() if ms >= DURATIONS["hour"]}


@contextmanager
def error_context(subject: str) -> Iterator[None]:
    """Begin the message of an error with the file, key or variable that it is about."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{subject}: {error}") from None


def from_text(setting: Setting, text: str) -> Any:
    """Parse the value of an option, a variable or a key."""
    text = text.strip()
    if setting.key == "sasl_users":
        return tuple(_parse_user_text(part) for part in text.split(",") if part.strip())
    if setting.key == "log_level":
        return _parse_log_level(text)
    if setting.key == "log_format":
        return text.lower()
    if setting.key == "log_cleanup_policy":
        return parse_cleanup_policy(text)
    if setting.key == "log_retention_hours":
        return _parse_hours(text)
    if setting.key in {"host", "monitoring_host"}:
        return _parse_host(text)
    if isinstance(setting.default, bool):
        return parse_boolean(text)
    if isinstance(setting.default, int):
        return _parse_integer(text)
    if isinstance(setting.default, float):
        return float(_parse_number(text))
    return check_name(text)


def from_node(setting: Setting, node: Node) -> Any:
    """Parse a value in a file."""
    if setting.key == "sasl_users":
        return tuple(
            _parse_user_node(number, item) for number, item in enumerate(node.as_list(), 1)
        )
    if setting.key == "static_consumer_groups":
        return tuple(_parse_static_group(item) for item in node.as_list())
    if node.is_null and setting.default != "":  # often a template whose variable was not set
        raise ConfigError("the value is missing; give one, or remove the key")
    if setting.key == "log_cleanup_policy" and isinstance(node.value, list):
        return parse_cleanup_policy(",".join(item.text() for item in node.value))
    text = node.text()
    value = from_text(setting, text)
    # A quoted value with a unit, such as "30d", is allowed.
    if node.quoted and type(value) in {int, float} and text[-1].isdigit():
        raise ConfigError(f"{text!r} is not a number, because it is quoted; remove the quotes")
    return value


def parse_boolean(text: str) -> bool:
    """Parse true or false in any of their spellings."""
    value = to_flag(text)
    if not isinstance(value, bool):
        raise ConfigError(f"{text[:40]!r} is neither true nor false")
    return value


def check_name(text: str) -> str:
    """Check a name or a path. An error does not repeat the text."""
    # Refuse NUL and surrogates, except U+DC80 to U+DCFF, which stand for bytes that are not UTF-8.
    if re.search("[\0\ud800-\udc7f\udd00-\udfff]", text):
        raise ConfigError("the value contains a character that no name can have")
    if re.fullmatch("[“„‘].*[”“’]", text):
        raise ConfigError("replace the curly quotes with straight quotes")
    return text


def _parse_number(text: str) -> Decimal:
    # Helm writes large numbers as 1.073741824e+09. A float would round the largest of them.
    try:
        number = Decimal(int(text, 0) if re.fullmatch(r"[-+]?0[xob]\w{1,80}", text) else text)
    except ValueError, ArithmeticError:
        number = Decimal("nan")
    if not number.is_finite():
        raise ConfigError(f"{text[:40]!r} is not a number; write it without separators or a unit")
    if not -(1 << 63) <= number < 1 << 63:
        raise ConfigError(f"{text[:40]!r} is too large")
    return number


def _parse_integer(text: str) -> int:
    number = _parse_number(text)
    # In many countries, 1.000 is a thousand.
    if number != int(number) or re.fullmatch(r"\d{1,3}\.000", text):
        raise ConfigError(f"{text[:40]!r} is not a whole number; write it without a point")
    return int(number)


def _parse_hours(text: str) -> int:
    # In many countries, 1.500d is 1,500 days.
    hours = None if "." in text else parse_amount(text, _RETENTION_UNITS, "hours")
    try:
        return _parse_integer(text if hours is None else str(hours))
    except ConfigError:
        raise ConfigError(f"{text[:40]!r} is not a whole number of hours; {HOURS_ADVICE}") from None


def _parse_host(text: str) -> str:
    with suppress(ValueError):
        return str(ipaddress.ip_address(text.removeprefix("[").removesuffix("]")))
    if not re.fullmatch(r"([\w-]{1,63}(\.|$))*", text, re.ASCII):
        raise ConfigError(f"{text[:80]!r} is not an IP address or a host name without a port")
    return text


def _parse_log_level(text: str) -> str:
    text = text.lower()
    if text.lstrip("-").isdigit():
        if text not in {"0", "1", "2", "3"}:
            raise ConfigError(f"log level {text} is not between 0 and 3")
        return LOG_LEVELS[int(text)]
    return {"warning": "warn"}.get(text, text)


# -- users and groups ------------------------------------------------------------------------


def _parse_user_text(text: str) -> User:
    parts = text.strip().split(":")
    permissions = parts[-1].split("|")
    # If the fields are out of place, any of them may be a token, so the error shows none.
    if len(parts) != 3 or not {item.strip().lower() for item in permissions} <= set(PERMISSIONS):
        raise ConfigError(
            "an entry is not principal:token:permission|permission; a token cannot contain ':' or "
            f"',' here, and the permissions are {', '.join(PERMISSIONS)}"
        )
    principal, token, _ = parts
    return _build_user(principal, token, permissions)


def _parse_user_node(number: int, node: Node) -> User:
    with error_context(f"entry {number}"):
        fields = node.as_mapping("principal, token and permissions")
        refuse_unknown_fields(fields, ("principal", "token", "permissions"))
        with error_context("principal"):
            principal = check_name(fields.get("principal", NULL).text())
        with error_context("token"):
            token = check_name(fields.get("token", NULL).text())
        with error_context("permissions"):
            permissions = [item.text() for item in fields.get("permissions", NULL).as_list()]
        return _build_user(principal, token, permissions)


def _build_user(principal: str, token: str, permissions: Sequence[str]) -> User:
    """Validate and create a user. Error messages never contain the token."""
    if not principal.strip():
        raise ConfigError("a user has no principal")
    if not token.strip():
        raise ConfigError("a user has no token; write one, in quotes if it begins with # or &")
    if _PLACEHOLDER.fullmatch(token.strip()):
        raise ConfigError(
            "a token is a placeholder such as ${NAME}, which the broker does not expand, and "
            "anybody could guess; write the secret itself"
        )
    names = [item.strip().lower() for item in permissions]
    if not names:
        raise ConfigError(f"the user {principal!r} has no permissions")
    for item in names:
        if item not in PERMISSIONS:
            raise ConfigError(f"the user {principal!r} has the unknown permission {item!r}")
        if names.count(item) > 1:
            raise ConfigError(f"the user {principal!r} has the permission {item!r} twice")
    return User(principal.strip(), token.strip(), frozenset(names))


def _parse_static_group(node: Node) -> StaticGroup:
    fields = node.as_mapping("name, topics and topic_partitions")
    # Upstream's consumer_count has no effect.
    refuse_unknown_fields(fields, ("name", "topics", "topic_partitions", "consumer_count"))
    with error_context("name"):
        group = check_name(fields.get("name", NULL).raw_text())
    with error_context("topics"):
        topics = tuple(check_name(item.raw_text()) for item in fields.get("topics", NULL).as_list())
    counts = {}
    with error_context("topic_partitions"):
        for topic, item in fields.get("topic_partitions", NULL).as_mapping("counts").items():
            with error_context(repr(topic)):
                if (count := _parse_integer(item.text() or "0")) > 0:
                    counts[topic] = count
    return StaticGroup(
        group if group.strip() else DEFAULT_GROUP,
        topics or ("default-topic",),
        frozendict(counts),
    )
