"""Run web servers in subprocesses, for tests that browse the inspector's pages over HTTP.

A server uses either the installed Datasette or its next release.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from html.parser import HTMLParser
from pathlib import Path

import pytest

#: Packages of the next Datasette, which `make test-slow` installs where it can.
NEXT = Path(sys.prefix) / "next"
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    uwsgi_temp_path tmp; scgi_temp_path tmp;
    server {{ listen 127.0.0.1:{port}; location / {{ return 404; }} {location} }}
}}
"""


def environment_of(release):
    if release == "0.65":
        return dict(os.environ)
    if not NEXT.exists():
        pytest.skip("the next Datasette could not be installed")
    return os.environ | {"PYTHONPATH": str(NEXT)}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@contextmanager
def running(command, port, log, environment=None):
    """Run a server until the block ends, and yield its address once it accepts connections."""
    with (
        log.open("w") as file,
        subprocess.Popen(
            list(map(str, command)), stdout=file, stderr=file, env=environment
        ) as server,
    ):
        try:
            end = time.monotonic() + 120
            while True:
                with socket.socket() as probe:
                    if not probe.connect_ex(("127.0.0.1", port)):
                        break
                assert server.poll() is None, log.read_text()
                assert time.monotonic() < end, log.read_text()
                time.sleep(0.05)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()


def links_in(page):
    """The targets of the links, styles, scripts and reading forms of a page."""
    found = []

    class Parser(HTMLParser):
        def handle_starttag(self, tag, attrs):
            values = dict(attrs)
            if (values.get("method") or "get").lower() == "get":
                found.extend(filter(None, map(values.get, ("href", "src", "action"))))

    Parser().feed(page)
    return found


@contextmanager
def printed_address(command, environment=None):
    """Run ``inspect-db serve`` on a free port, and yield the address that it prints.

    The server must log nothing afterwards, neither an error nor the token.
    """
    words = [*map(str, command), "--host", "127.0.0.1", "--port", "0"]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, env=environment) as server:
        try:
            line = server.stderr.readline()
            match = re.search(r" at (http://\S+)", line)
            assert match, line
            yield match[1]
        finally:
            server.send_signal(signal.SIGINT)
            log = server.stderr.read()
        assert (server.wait(60), log) == (0, ""), log
