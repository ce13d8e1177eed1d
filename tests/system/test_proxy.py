"""With `--base-url`, every link works behind the nginx configuration of the manual."""

import re
import shutil
from pathlib import Path
from urllib.parse import parse_qsl, urldefrag, urljoin, urlsplit

import httpx
import pytest
from support import database_help as help_
from support.browse_help import SERVE_WITH_TOKEN
from support.served import NGINX, environment_of, free_port, links_in, running

CASE = "damaged-length-bit-flip"
MANUAL = Path(__file__).resolve().parents[2] / "docs" / "browser-reference.md"


def kind_of(url):
    """Links of one kind differ only in names and values."""
    parts = urlsplit(url)
    named = r"/(topic|group|transaction|directory|findings|finding_codes|aggregate|at)/[^/.]+"
    path = re.sub(r"[0-9]+", "0", re.sub(named, r"/\1/N", parts.path))
    names = {name if name[0] == "_" else "" for name, _ in parse_qsl(parts.query)}
    if not re.search(r"/(records|files)\b|/-/cursus", path):
        return path, bool(names)
    # Parameters combine without end, but the link to the next page is always followed.
    return path, max(names, default=None), len(names) > 1, "_next" in names


@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is missing; see make test-deps")
@pytest.mark.parametrize(
    ("release", "name", "whole"),
    [
        ("0.65", "cursus", False),  # the database has the name of the prefix
        pytest.param("0.65", "broker", True, marks=pytest.mark.full_size),
        pytest.param("1.0", "broker", True, marks=pytest.mark.full_size),
        pytest.param("1.0", "cursus", False, marks=pytest.mark.full_size),
    ],
)
def test_every_link_works_behind_nginx(release, name, whole, tmp_path):
    port, outer = free_port(), free_port()
    (location,) = re.findall(r"```nginx\n(.+?)```", MANUAL.read_text(), re.DOTALL)
    (options,) = re.findall(r"ExecStart=\S+ serve \S+ ((?:.*\\\n)*.*)", MANUAL.read_text())
    location = location.replace(":8001", f":{port}").replace("/etc/nginx", str(tmp_path))
    (tmp_path / "cursus.htpasswd").write_text("reader:{PLAIN}word\n")
    (tmp_path / "nginx.conf").write_text(NGINX.format(port=outer, location=location))
    database = shutil.copy(help_.database_of(CASE), tmp_path / f"{name}.db")
    options = options.replace("\\", "").replace("/srv/evidence/broker", str(help_.log_dir(CASE)))
    serve = [*SERVE_WITH_TOKEN, database, *options.split(), "--host", "127.0.0.1", "--port", port]
    nginx = ["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]
    with (
        running(serve, port, tmp_path / "serve.log", environment_of(release)),
        running(nginx, outer, tmp_path / "nginx.log") as root,
        httpx.Client(auth=("reader", "word"), timeout=60, trust_env=False) as client,
    ):
        overview = f"{root}/cursus/-/cursus/{name}"
        assert client.get(overview, auth=None).status_code == 401
        assert client.get(overview, headers={"Host": "storage.example.org"}).status_code == 200
        assert client.get(overview, headers={"Host": "other.example"}).status_code == 403
        # "Edit SQL" of some named queries is such a long link.
        long = client.get(f"{root}/cursus/{name}?sql=select+1{'+' * 25_000}", follow_redirects=True)
        assert long.status_code == 200
        waiting = [
            (f"{root}/cursus/{path}", "")
            for path in (f"{name}/files/", f"{name}/records", f"-/cursus/{name}")
        ]
        seen, dead = set(), []
        for url, source in waiting:
            answer = client.get(url)
            if answer.status_code == 400 and re.search(r"/query[-.]", url) and ".json" in url:
                continue  # the JSON of a form that is not filled in names the missing parameter
            if answer.status_code >= 400:
                dead.append(f"{answer.status_code} {url} on {source}")
                continue
            found = [answer.headers["location"]] if answer.is_redirect else []
            if "html" in answer.headers.get("content-type", ""):
                found += links_in(answer.text)
            found += re.findall(r'"next_url": "(.+?)"', answer.text)
            if source and not whole:
                continue
            for link in (urldefrag(urljoin(url, it)).url for it in found):
                if urlsplit(link).hostname == "127.0.0.1":
                    assert link.startswith(root), f"{link} on {url}"
                    if (kind := kind_of(link)) not in seen:
                        seen.add(kind)
                        waiting.append((link, url))
    assert not dead, "\n".join(dead)
    followed = " ".join(url for url, _ in waiting)
    for word in ("_next=", "_sort", ".csv", ".json", "tables.css", "labels.js", "/topic/"):
        assert word in followed
