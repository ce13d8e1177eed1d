"""`inspect-db serve` answers only those who have its token and use a known host name."""

import asyncio

import httpx
import pytest
from datasette.utils.asgi import Response

from inspect_db.datasette.access import Access, allowed_name
from inspect_db.failure import Failure

LOCAL = ["localhost", "LOCALHOST.:8001", "127.0.0.1:1", "127.8.8.8", "[::1]:80", "a.localhost"]
FOREIGN = ["other.example", "127.0.0.1.example", "localhost.example:80", "localhost@a", "[::2]", ""]


def ask(access, url="http://localhost:8001/", **headers):
    """The response of the guard, or of an application that answers with its query string."""

    async def application(scope, _receive, send):
        await Response.text(scope["query_string"].decode()).asgi_send(send)

    named = {name.replace("_", "-"): value for name, value in headers.items()}
    transport = httpx.ASGITransport(access.guard(application))
    return asyncio.run(transport.handle_async_request(httpx.Request("GET", url, headers=named)))


@pytest.mark.parametrize("token", ["right", None])
def test_only_loopback_names_and_listed_names_are_accepted(token):
    def status(hosts, **headers):
        access = Access(frozenset(map(allowed_name, hosts)), token, "/")
        return ask(access, Authorization="Bearer right", **headers).status_code

    listed = ["Store.Example:443", "fd00:0::1"]
    for hosts in ([], listed):
        assert {status(hosts, Host=it) for it in LOCAL} == {200}
        assert {status(hosts, Host=it) for it in [*FOREIGN, "a.store.example"]} == {403}
    for host in ("store.example", "STORE.example.:8", "[fd00::1]:80"):
        assert (status([], Host=host), status(listed, Host=host)) == (403, 200)
    assert status(listed, X_Forwarded_Host="store.example") == 200
    assert status(listed, X_Forwarded_Host="store.example, b") == 403
    assert status(listed, Forwarded='for=a;Host="b:1"') == 403


@pytest.mark.parametrize("typed", ["", "*", "*.example", ".example", "http://a", "a,b", "a/b", "ä"])
def test_a_pattern_or_an_address_is_not_a_name(typed):
    with pytest.raises(Failure, match="needs one host name"):
        allowed_name(typed)


def test_only_the_whole_token_admits():
    access = Access(frozenset(), "right", "/")
    for wrong in ("", "righ", "rightt", "RIGHT", "None", "%C3%A4"):
        assert ask(access, f"http://localhost/?token={wrong}").status_code == 403
        assert ask(access, Authorization=f"Bearer {wrong}").status_code == 403
        assert ask(access, Cookie=f"cursus-token-8001={wrong}").status_code == 403
    assert ask(access, Cookie=b"cursus-token-8001=\xff").status_code == 403
    assert ask(access, Authorization="Bearer right").status_code == 200
    assert ask(access, Cookie='a="; cursus-token-1=old; cursus-token-2=right').status_code == 200
    # It can be the value of `:token` in a statement.
    assert ask(access, "http://localhost/?token=a", Authorization="Bearer right").status_code == 200


@pytest.mark.parametrize(
    ("url", "location", "cookie"),
    [
        ("http://localhost:81/c/?token=right", "/c/", "81=right; HttpOnly; Path=/c/; SameSite=lax"),
        (
            "https://[::1]/c/a%2Fb~2F?q=%FF+&token=right&q=&token=mine",
            "/c/a%2Fb~2F?q=%FF+&q=&token=mine",
            "=right; HttpOnly; Path=/c/; SameSite=lax; Secure",
        ),
        ("http://localhost//a/?token=right", "/a/", "=right; HttpOnly; Path=/c/; SameSite=lax"),
    ],
)
def test_the_token_moves_from_the_address_to_a_cookie(url, location, cookie):
    response = ask(Access(frozenset(), "right", "/c/"), url)
    assert (response.status_code, response.headers["location"]) == (302, location)
    assert response.headers["set-cookie"] == f"cursus-token-{cookie}"
