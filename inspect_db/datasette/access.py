"""Admit a request to ``inspect-db serve`` only with a known host name and the server's token.

Listening on loopback does not keep others out. Every account of the machine can connect, and with
DNS rebinding, a foreign web page can make a browser read our responses from 127.0.0.1.
"""

import ipaddress
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

from datasette.utils.asgi import Response

from inspect_db.datasette.middleware import App
from inspect_db.failure import Failure

#: A ``Host`` header. Group 1 is an IPv6 address, and group 2 any other name.
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+?)\.?)(?::[0-9]*)?")
_FORWARDED_HOST: Final = re.compile(r'(?:^|[;,])\s*host="?([^";,]*)', re.IGNORECASE)
_COOKIE: Final = re.compile(r"\bcursus-token-[0-9]*=([^;]*)")
_UNKNOWN_HOST: Final = (
    "This server does not accept the host name in this address.\n"
    "To add it, start `inspect-db serve` again with `--allow-host NAME`.\n"
)
_NO_TOKEN: Final = (
    "This request has no token, or a wrong one. The token changes whenever the server starts.\n"
    "In a browser, open the whole address that `inspect-db serve` has printed, with `?token=`.\n"
    "In a script, send the token of that address in the header `Authorization: Bearer TOKEN`.\n"
)


def allowed_name(text: str, option: str = "--allow-host") -> str:
    """Normalise the value of an option. Raises :class:`Failure` if it is not a host name."""
    name = _parse_host(text) or _parse_host(f"[{text}]")
    if name is None or name.startswith("."):
        raise Failure(
            f"{option} needs one host name in ASCII, such as storage.example.org, not {text!r}"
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


def _header_values(scope: Mapping[str, Any], name: bytes) -> list[str]:
    return [value.decode("latin-1") for key, value in scope["headers"] if key == name]


def _requested_hosts(scope: Mapping[str, Any]) -> list[str]:
    """List the host names of a request, including forwarded ones. An invalid name is empty."""
    hosts = _header_values(scope, b"host") or [""]
    for value in _header_values(scope, b"x-forwarded-host"):
        hosts += value.split(",")
    for value in _header_values(scope, b"forwarded"):
        hosts += _FORWARDED_HOST.findall(value)
    return [_parse_host(host) or "" for host in hosts]


def _tokens_in_headers(scope: Mapping[str, Any]) -> list[str]:
    cookies = _COOKIE.findall(";".join(_header_values(scope, b"cookie")))
    return cookies + [it.rpartition(" ")[2] for it in _header_values(scope, b"authorization")]


@dataclass(frozen=True)
class Access:
    """Who may read the pages below ``base_url``."""

    #: The host names that are accepted besides loopback names.
    hosts: frozenset[str]
    #: ``None`` admits everybody who uses an accepted host name.
    token: str | None
    base_url: str

    def guard(self, application: App) -> App:
        """Wrap ``application``, so that it gets only the requests that are admitted."""

        async def guarded(scope: Any, receive: Any, send: Any) -> None:
            if scope["type"] == "websocket":  # no page uses one
                await send({"type": "websocket.close"})
            elif scope["type"] == "http" and (response := self._intercept(scope)):
                await response.asgi_send(send)
            else:
                await application(scope, receive, send)

        return guarded

    def _intercept(self, scope: Mapping[str, Any]) -> Any:
        """Return a refusal or a redirect, or ``None`` if the application may answer."""
        if not all(_is_loopback(name) or name in self.hosts for name in _requested_hosts(scope)):
            return Response.text(_UNKNOWN_HOST, status=403)
        if self.token is None:
            return None
        # Any other value of ``token`` stays, because it can be a parameter of the user's SQL.
        fields, ours = scope["query_string"].split(b"&"), f"token={self.token}".encode()
        others = [it for it in fields if not secrets.compare_digest(it, ours)]
        if len(others) < len(fields):
            return self._move_token_to_cookie(scope, b"&".join(others).decode("latin-1"))
        offered = _tokens_in_headers(scope)
        if any(secrets.compare_digest(it.encode(), self.token.encode()) for it in offered):
            return None
        return Response.text(_NO_TOKEN, status=403)

    def _move_token_to_cookie(self, scope: Mapping[str, Any], query: str) -> Any:
        """Redirect to the same page, so that no link, bookmark or ``Referer`` has the token."""
        # After two slashes, a browser would read the name of a host.
        path = "/" + scope["raw_path"].decode("latin-1").lstrip("/\\")
        response = Response.redirect(f"{path}?{query}" if query else path)
        # All ports of a host share their cookies, so each needs its own name. The port is the one
        # that the browser uses, because two tunnels can lead to equal ports on two machines.
        port = "".join(re.findall(r":([0-9]+)$", _header_values(scope, b"host")[0]))
        response.set_cookie(
            f"cursus-token-{port}",
            self.token,
            path=quote(self.base_url, safe="/%"),
            secure=scope["scheme"] == "https",
            httponly=True,
        )
        return response
