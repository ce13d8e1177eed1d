"""The examples of the guide are run in their order, against one broker."""

from __future__ import annotations

import contextlib
import io
import re
import socket
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

from server.running import RunningBroker

PAGE = Path(__file__).resolve().parents[2] / "docs" / "client.md"
#: An example, and the output that the page shows after it.
EXAMPLE = re.compile(r"```python\n(.*?)```(?:\n\n```text\n(.*?)```)?", re.DOTALL)


def until_stopped(example: str) -> str:
    """The last word of the first line of a program that runs until it gets SIGTERM."""
    with subprocess.Popen([sys.executable, "-c", example], stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        word = program.stdout.readline().decode().split(" ")[-1]
        program.terminate()
        program.stdout.read()
    assert program.returncode == 0
    return word


def answer_of_web_application(example: str, folder: Path) -> bytes:
    """What it answers to one notice, under Uvicorn."""
    (folder / "shop.py").write_text(example)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        words = [sys.executable, "-m", "uvicorn", "shop:app", f"--fd={listener.fileno()}"]
        with subprocess.Popen(words, cwd=folder, pass_fds=[listener.fileno()]) as server:
            try:
                with contextlib.closing(HTTPConnection(*listener.getsockname(), 60)) as browser:
                    browser.request("POST", "/notices", b"carol: +7")
                    return browser.getresponse().read()
            finally:
                server.terminate()


def test_the_examples_of_the_guide(tmp_path: Path) -> None:
    examples = EXAMPLE.findall(PAGE.read_text("utf-8"))
    assert len(examples) > 5
    with RunningBroker(tmp_path / "logs") as broker:
        for example, shown in examples:
            example = example.replace("localhost:9000", f"127.0.0.1:{broker.port}")
            if "SIGTERM" in example:
                assert until_stopped(example) == "EUR\n"
                continue
            if "Starlette" in example:  # two notices and a marker are there
                assert answer_of_web_application(example, tmp_path) == b'{"offset":3}'
                continue
            output = io.StringIO()
            with contextlib.redirect_stdout(output):
                exec(example, {})
            assert output.getvalue() == shown, example
