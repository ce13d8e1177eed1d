"""Decide by its host name what a request to ``inspect-db serve`` gets.

Listening on loopback does not keep others out. A proxy forwards their requests, and a browser lets
a foreign web page read the answers if the name of that page is made to resolve to 127.0.0.1.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from cursus.console.display import safe_text
from inspect_db.failure import Failure

App = Callable[[Any, Any, Any], Awaitable[None]]
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+?)\.?)(?::[0-9]*)?")
_FORWARDED_HOST: Final = re.compile(r'(?:^|[;,])\s*host="?([^";,]*)', re.IGNORECASE)
_OF_PROXIES: Final = re.compile(r"via|.*(forwarded|real-ip|client-ip|connecting-ip).*")
#: A client chooses the names, so only this many are remembered and reported.
_MOST_WARNINGS: Final = 20
_REFUSAL: Final = b"This server does not answer for this host name. See its option --allow-host.\n"


def allowed_name(typed: str) -> str:
    """The value of ``--allow-host`` as requests are compared with it. Raises :class:`Failure`."""
    name = _name(typed) or _name(f"[{typed}]")
    if name is None or name.startswith("."):
        raise Failure(
            f"--allow-host needs one host name in ASCII, such as storage.example.org, not {typed!r}"
        )
    return name


def _name(host: str) -> str | None:
    """The name without its port, or ``None`` if the text is no host."""
    found = _HOST.fullmatch(host.strip().lower())
    try:
        return found and (found[2] or str(ipaddress.IPv6Address(found[1])))
    except ValueError:
        return None


def _is_loopback(name: str) -> bool:
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return name == "localhost" or name.endswith(".localhost")


def _headers(scope: Mapping[str, Any]) -> list[tuple[str, str]]:
    return [(key.decode("latin-1").lower(), it.decode("latin-1")) for key, it in scope["headers"]]


def _names_asked(scope: Mapping[str, Any]) -> list[str]:
    """Each name that the request was sent to, also before a proxy. An invalid one is empty."""
    headers = _headers(scope)
    hosts = [value for key, value in headers if key == "host"] or [""]
    for key, value in headers:
        if key == "x-forwarded-host":
            hosts += value.split(",")
        elif key == "forwarded":
            hosts += _FORWARDED_HOST.findall(value)
    return [_name(host) or "" for host in hosts]


def _is_proxied(scope: Mapping[str, Any]) -> bool:
    # By default, nginx adds no header and names the loopback address, but it speaks HTTP/1.0.
    return scope.get("http_version") == "1.0" or any(
        _OF_PROXIES.fullmatch(key) for key, _ in _headers(scope)
    )


@dataclass
class HostRules:
    """If any names are ``allowed``, all others except loopback names are refused."""

    allowed: frozenset[str]
    say: Callable[[str], None]
    _warned: set[str] = field(default_factory=set)

    def guard(self, application: App, for_others: App | None = None) -> App:
        """Apply the rules. ``for_others`` answers all but direct requests for a loopback name."""

        async def guarded(scope: Any, receive: Any, send: Any) -> None:
            chosen = application
            if scope["type"] != "lifespan":
                chosen = self._choose(scope, for_others) or application
            await chosen(scope, receive, send)

        return guarded

    def _choose(self, scope: Mapping[str, Any], for_others: App | None) -> App | None:
        foreign = [name for name in _names_asked(scope) if not _is_loopback(name)]
        unlisted = [name for name in foreign if name not in self.allowed]
        if unlisted and self.allowed:
            self._warn(unlisted[0], "was refused, because --allow-host does not list this name")
            return _refuse
        if for_others and (foreign or _is_proxied(scope)):
            self._warn(
                foreign[0] if foreign else None,
                "got no payloads. To show them, pass --evidence. To refuse unknown names, pass "
                "--allow-host",
            )
            return for_others
        if unlisted:
            self._warn(unlisted[0], "was answered. To refuse unknown names, pass --allow-host")
        return None

    def _warn(self, name: str | None, outcome: str) -> None:
        what = f"for {safe_text(name, 100)}" if name else "without a valid host name"
        what = "through a proxy" if name is None else what
        if what not in self._warned and len(self._warned) < _MOST_WARNINGS:
            self._warned.add(what)
            last = " Further names are not reported." * (len(self._warned) == _MOST_WARNINGS)
            self.say(f"warning: a request {what} {outcome}.{last}")


async def _refuse(scope: Any, _: Any, send: Any) -> None:
    if scope["type"] != "http":
        await send({"type": "websocket.close"})
        return
    headers = [(b"content-type", b"text/plain; charset=utf-8")]
    await send({"type": "http.response.start", "status": 403, "headers": headers})
    await send({"type": "http.response.body", "body": _REFUSAL})
