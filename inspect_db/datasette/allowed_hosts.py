"""Filter the requests to ``inspect-db serve`` by their host name.

Listening on loopback does not keep others out. A proxy forwards their requests, and with DNS
rebinding, a foreign web page can make a browser read our responses from 127.0.0.1. So
:class:`HostRules` wraps the ASGI application. It rejects host names that ``--allow-host`` does not
list, and can send remote requests to a second application that shows no payloads.
"""

import ipaddress
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from cursus.console.display import safe_text
from inspect_db.failure import Failure

App = Callable[[Any, Any, Any], Awaitable[None]]
#: A ``Host`` header. Group 1 is an IPv6 address, and group 2 any other name.
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+?)\.?)(?::[0-9]*)?")
_FORWARDED_HOST: Final = re.compile(r'(?:^|[;,])\s*host="?([^";,]*)', re.IGNORECASE)
_PROXY_HEADER: Final = re.compile(r"via|.*(forwarded|real-ip|client-ip|connecting-ip).*")
#: A client chooses the names, so only this many are remembered and reported.
_MAX_WARNINGS: Final = 20
_REFUSAL: Final = b"This server does not accept this host name. See its option --allow-host.\n"


def allowed_name(text: str) -> str:
    """Normalise a value of ``--allow-host``. Raises :class:`Failure` if it is not a host name."""
    name = _parse_host(text) or _parse_host(f"[{text}]")
    if name is None or name.startswith("."):
        raise Failure(
            f"--allow-host needs one host name in ASCII, such as storage.example.org, not {text!r}"
        )
    return name


def _parse_host(host: str) -> str | None:
    """Return the host name in lower case and without its port, or ``None`` if it is invalid."""
    match = _HOST.fullmatch(host.strip().lower())
    try:
        return match and (match[2] or str(ipaddress.IPv6Address(match[1])))
    except ValueError:
        return None


def _is_loopback(name: str) -> bool:
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return name == "localhost" or name.endswith(".localhost")


def _decode_headers(scope: Mapping[str, Any]) -> list[tuple[str, str]]:
    return [
        (key.decode("latin-1").lower(), value.decode("latin-1")) for key, value in scope["headers"]
    ]


def _requested_hosts(scope: Mapping[str, Any]) -> list[str]:
    """List the host names of a request, including forwarded ones. An invalid name is empty."""
    headers = _decode_headers(scope)
    hosts = [value for key, value in headers if key == "host"] or [""]
    for key, value in headers:
        if key == "x-forwarded-host":
            hosts += value.split(",")
        elif key == "forwarded":
            hosts += _FORWARDED_HOST.findall(value)
    return [_parse_host(host) or "" for host in hosts]


def _is_proxied(scope: Mapping[str, Any]) -> bool:
    # By default, nginx adds no header and sends the loopback address as the host, but it speaks
    # HTTP/1.0.
    return scope.get("http_version") == "1.0" or any(
        _PROXY_HEADER.fullmatch(key) for key, _ in _decode_headers(scope)
    )


@dataclass
class HostRules:
    """The host names that the server accepts, and the function that prints its warnings.

    Loopback names are always accepted. If ``allowed`` is empty, so are all other names.
    """

    allowed: frozenset[str]
    print_warning: Callable[[str], None]
    _warned: set[str] = field(default_factory=set)

    def guard(self, application: App, for_others: App | None = None) -> App:
        """Wrap ``application``, so that each request is checked first.

        If ``for_others`` is given, it handles every request that is not a direct one to a loopback
        name.
        """

        async def guarded(scope: Any, receive: Any, send: Any) -> None:
            chosen = application
            if scope["type"] != "lifespan":
                chosen = self._choose(scope, for_others) or application
            await chosen(scope, receive, send)

        return guarded

    def _choose(self, scope: Mapping[str, Any], for_others: App | None) -> App | None:
        """Return the application for a request, or ``None`` for the default one."""
        foreign = [name for name in _requested_hosts(scope) if not _is_loopback(name)]
        unlisted = [name for name in foreign if name not in self.allowed]
        if unlisted and self.allowed:
            self._warn(unlisted[0], "was rejected, because --allow-host does not list this name")
            return _refuse
        if for_others and (foreign or _is_proxied(scope)):
            self._warn(
                foreign[0] if foreign else None,
                "got no payloads. To show them, pass --evidence. To reject unknown names, pass "
                "--allow-host",
            )
            return for_others
        if unlisted:
            self._warn(unlisted[0], "was accepted. To reject unknown names, pass --allow-host")
        return None

    def _warn(self, name: str | None, outcome: str) -> None:
        origin = f"for {safe_text(name, 100)}" if name else "without a valid host name"
        origin = "through a proxy" if name is None else origin
        if origin not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(origin)
            is_last = len(self._warned) == _MAX_WARNINGS
            suffix = " Further names are not reported." if is_last else ""
            self.print_warning(f"warning: a request {origin} {outcome}.{suffix}")


async def _refuse(scope: Any, _: Any, send: Any) -> None:
    if scope["type"] != "http":
        await send({"type": "websocket.close"})
        return
    headers = [(b"content-type", b"text/plain; charset=utf-8")]
    await send({"type": "http.response.start", "status": 403, "headers": headers})
    await send({"type": "http.response.body", "body": _REFUSAL})
