"""The installed scripts, run in the process of the imitation."""

import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPConnection
from importlib.metadata import entry_points
from types import SimpleNamespace

import pytest


@pytest.fixture
def run(capfd, monkeypatch, tmp_path):
    """Run a line of words, and return the exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    scripts = entry_points(group="console_scripts")

    def call(line, *more):
        monkeypatch.setattr(sys, "argv", [*line.split(), *map(str, more)])
        try:
            code = scripts[sys.argv[0]].load()()
        except SystemExit as end:
            code = end.code
        out, err = capfd.readouterr()
        return (1, out, f"{err}{code}\n") if isinstance(code, str) else (code, out, err)

    return call


@pytest.fixture
def browse(run, monkeypatch):
    """Run ``inspect-db serve``, and return the status and text of some pages. Ctrl-C ends it."""
    monkeypatch.setattr("inspect_db.datasette.server.TIME_LIMIT_MS", 60_000)
    # The output is captured until the command ends, so the token cannot be read from there.
    monkeypatch.setattr(
        "inspect_db.cli.serve.secrets", SimpleNamespace(token_hex=lambda _: "known")
    )

    def call(words, paths):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        ended = threading.Event()

        def fetch(path):
            while not ended.is_set():
                connection = HTTPConnection("127.0.0.1", port, timeout=60)
                with suppress(ConnectionRefusedError):
                    connection.request("GET", path, headers={"Authorization": "Bearer known"})
                    with connection.getresponse() as page:
                        return page.status, page.read().decode()
                time.sleep(0.02)
            return None

        def visit():
            try:
                return [fetch(path) for path in paths]
            finally:
                if not ended.is_set():
                    signal.raise_signal(signal.SIGINT)

        with ThreadPoolExecutor(1) as visitor:
            pages = visitor.submit(visit)
            try:
                code, _, err = run(f"inspect-db serve {words} --host 127.0.0.1 --port {port}")
            finally:
                ended.set()
        assert code == 0, err
        return pages.result()

    return call
