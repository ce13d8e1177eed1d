"""`inspect-db serve` gives payloads only to those who are meant to get them."""

import asyncio
import shutil

import httpx
import pytest
from support import database_help as help_
from support.browse_help import SERVE
from support.served import NGINX, free_port, running

from inspect_db.datasette.allowed_hosts import HostRules, allowed_name
from inspect_db.failure import Failure

LOCAL = ["localhost", "LOCALHOST.:8001", "127.0.0.1:1", "127.8.8.8", "[::1]:80", "a.localhost"]
FOREIGN = ["other.example", "127.0.0.1.example", "localhost.example:80", "localhost@a", "[::2]", ""]
PROXIED = ["X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP", "Via", "Forwarded"]


def answer(rules, headers, *, own_evidence=True):
    """Which application has answered, or else the status."""
    sent = []

    def application(name):
        return lambda _scope, _receive, send: send({"status": name})

    async def send(message):
        sent.append(message)

    pairs = [(key.lower().encode(), value.encode()) for key, value in headers.items()]
    guarded = rules.guard(application("all"), application("less") if own_evidence else None)
    asyncio.run(guarded({"type": "http", "http_version": "1.1", "headers": pairs}, None, send))
    return sent[0]["status"]


def test_only_a_direct_request_for_a_loopback_name_gets_everything():
    said = []
    rules = HostRules(frozenset(), said.append)
    assert {answer(rules, {"Host": it}) for it in LOCAL} == {"all"}
    assert said == []
    assert {answer(rules, {"Host": it}) for it in FOREIGN} | {answer(rules, {})} == {"less"}
    assert {answer(rules, {"Host": "localhost", it: "a"}) for it in PROXIED} == {"less"}
    assert answer(rules, {"Host": "other.example"}, own_evidence=False) == "all"


@pytest.mark.parametrize("own_evidence", [True, False])
def test_each_other_name_is_reported_once_and_not_without_end(own_evidence):
    said = []
    rules = HostRules(frozenset(), said.append)
    for number in [0, 0, *range(100)]:
        answer(rules, {"Host": f"n{number}.example:{len(said)}"}, own_evidence=own_evidence)
    assert [line.split()[4] for line in said] == [f"n{number}.example" for number in range(20)]
    assert "not reported" in said[-1]


def test_names_that_are_not_listed_are_refused():
    rules = HostRules(frozenset(map(allowed_name, ["Store.Example:443", "fd00:0::1"])), print)
    for host in ("store.example", "STORE.example.:8", "[fd00::1]:80"):
        assert answer(rules, {"Host": host}, own_evidence=False) == "all"
        assert answer(rules, {"Host": host}) == "less"
    assert {answer(rules, {"Host": it}) for it in LOCAL} == {"all"}
    assert {answer(rules, {"Host": it}) for it in [*FOREIGN, "a.store.example"]} == {403}
    for header in ({"X-Forwarded-Host": "store.example, b"}, {"Forwarded": 'for=a;Host="b:1"'}):
        assert answer(rules, {"Host": "localhost"} | header, own_evidence=False) == 403


@pytest.mark.parametrize("typed", ["", "*", "*.example", ".example", "http://a", "a,b", "a/b", "ä"])
def test_a_pattern_or_an_address_is_not_a_name(typed):
    with pytest.raises(Failure, match="needs one host name"):
        allowed_name(typed)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is missing; see make test-deps")
def test_a_served_log_directory_keeps_its_payloads_from_others(tmp_path):
    port, outer = free_port(), free_port()
    location = f"location /-/ {{ proxy_pass http://127.0.0.1:{port}; }}"
    (tmp_path / "nginx.conf").write_text(NGINX.format(port=outer, location=location))
    log_dir = shutil.copytree(help_.log_dir("small-healthy"), tmp_path / "data")
    serve = [*SERVE, log_dir, "--host", "127.0.0.1"]
    serve += ["--port", port, "--allow-host", "store.example"]
    nginx = ["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]
    records = "/-/cursus/data/topic/orders/0/records.json"
    with (
        running(serve, port, tmp_path / "serve.log") as root,
        running(nginx, outer, tmp_path / "nginx.log") as proxy,
        httpx.Client(timeout=60, trust_env=False) as client,
    ):
        first = next(it for it in client.get(root + records).json()["items"] if it["payload"])
        place = f"{first['file_id']}/{first['position']}"
        sql = f"/data.json?sql=select+hex(payload({place.replace('/', ',')}))"
        assert first["payload"].encode().hex().upper() in client.get(root + sql).text
        listed = {"Host": "store.example"}
        for base, headers in ((root, listed), (proxy, {})):
            items = client.get(base + records, headers=headers).json()["items"]
            assert items
            assert not any(it["payload"] for it in items)
            record = client.get(f"{base}/-/cursus/data/record/{place}", headers=headers)
            assert "cannot show the bytes" in record.text
        assert "--evidence" in client.get(root + sql, headers=listed).json()["error"]
        assert client.get(root + records, headers={"Host": "other.example"}).status_code == 403
    log = " ".join((tmp_path / "serve.log").read_text().split())
    for what in (
        "for store.example got no",
        "through a proxy got no",
        "other.example was rejected",
    ):
        assert log.count(what) == 1
