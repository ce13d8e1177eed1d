"""`inspect-db serve` answers only those who have its token and use a known host name."""

import asyncio
import re
import shutil
import subprocess
import sys

import httpx
import pytest
from click.testing import CliRunner
from datasette.utils.asgi import Response
from support import database_help as help_
from support.browse_help import SERVE, SERVE_WITH_TOKEN
from support.served import environment_of, printed_address

from inspect_db.cli import serve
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


# -- the command -------------------------------------------------------------------------------

#: Prints a path for each route of Datasette and of its plugins.
LIST_ROUTES = r"""
import re
from datasette.app import Datasette
from hypothesis import find, settings, strategies

for pattern, _ in Datasette()._routes():
    text = getattr(pattern, "pattern", pattern)
    for group, value in {"database": "data", "table": "records", "topic": "orders"}.items():
        text = re.sub(rf"\(\?P<{group}>[^()]*\)", value, text)
    paths = strategies.from_regex(text, fullmatch=True, alphabet=[*map(chr, range(33, 127))])
    print(find(paths, lambda _: True, settings=settings(database=None, phases=["generate"])))
"""
RECORDS = "/-/cursus/data/topic/orders/records.json"


@pytest.fixture(scope="module")
def log_dir(tmp_path_factory):
    return shutil.copytree(help_.log_dir("bakery"), tmp_path_factory.mktemp("access") / "data")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.65", pytest.param("1.0", marks=pytest.mark.full_size)])
def test_no_route_tells_a_stranger_anything(release, log_dir, tmp_path):
    environment = environment_of(release)
    listed = subprocess.check_output(
        [sys.executable, "-c", LIST_ROUTES], env=environment, cwd=tmp_path, text=True
    )
    existing = [RECORDS, "/data/records.csv", "/data?sql=select+1", "/-/static/app.css"]
    existing += ["/-/static-plugins/cursus-storage/cursus.css", "/-/databases.json"]
    paths = [*existing, "/data/recrds", "/data?sql=selct", "/%ff", *listed.split()]
    assert len(paths) > 60
    with (
        printed_address([*SERVE_WITH_TOKEN, log_dir], environment) as address,
        httpx.Client(timeout=60, trust_env=False) as client,
    ):
        root, token = re.fullmatch(r"(.+)/-/cursus/data/?\?token=(\w{48})", address).groups()
        owner = {"Authorization": f"Bearer {token}"}
        for path in existing:
            assert client.get(root + path, headers=owner, follow_redirects=True).status_code == 200
        assert client.get(root + RECORDS, headers=owner).json()["items"][0]["payload"]
        for headers, advice in (
            ({}, "open the whole address that `inspect-db serve` has printed"),
            (owner | {"Host": "other.example"}, "`--allow-host NAME`"),
        ):
            answers = {
                (it.status_code, it.text, *sorted(it.headers.keys() - {"transfer-encoding"}))
                for method in ("GET", "HEAD", "OPTIONS", "POST")
                for path in paths
                for it in [client.request(method, root + path, headers=headers)]
            }
            refusal = client.get(root, headers=headers).text
            assert advice in refusal
            assert answers == {(403, text, "content-type", "date") for text in (refusal, "")}
        assert client.get(address, headers={"Host": "other.example"}).status_code == 403
        assert not client.cookies


@pytest.mark.slow
def test_without_a_token_payloads_need_the_option_evidence(log_dir):
    command = [*SERVE, log_dir, "--port", "0"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            lines = [server.stderr.readline() for _ in range(3)]
            root = re.search(r"http://[^/]+", lines[0])[0]
            items = httpx.get(root + RECORDS, timeout=60, trust_env=False).json()["items"]
        finally:
            server.terminate()
    assert "token" not in lines[0].partition("http:")[2]
    assert lines[2] == f"  --evidence {log_dir}\n"
    assert {item["payload"] for item in items} == {None}


@pytest.mark.parametrize(
    ("options", "printed"),
    [
        ("--host 0.0.0.0", "127.0.0.1"),
        ("--host ::", "::1"),
        ("--host 0.0.0.0 --allow-host Store.example --allow-host b", "store.example"),
        ("--host 192.0.2.1", "192.0.2.1"),
        ("--allow-host store.example", "127.0.0.1"),
    ],
)
def test_the_printed_host_is_accepted_and_needs_the_token(monkeypatch, options, printed):
    served = []
    monkeypatch.setattr(serve, "_serve", lambda *arguments: served.extend(arguments))
    CliRunner().invoke(serve.command, [str(help_.database_of("bakery")), *options.split()])
    *_, url_host, access, _ = served
    assert url_host == printed
    url = httpx.URL(scheme="http", host=printed, path="/")
    assert ask(access, url).status_code == 403
    assert ask(access, url, Authorization=f"Bearer {access.token}").status_code == 200
