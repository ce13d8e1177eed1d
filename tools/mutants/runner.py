"""Run collected tests in a fork of pytest, because collecting takes longer than most kills."""

import gc
import multiprocessing
import os
import resource
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.util import cache_from_source
from itertools import zip_longest
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FunctionType

import coverage
import pytest

MEMORY_LIMIT = 6 << 30


def run_tests(
    tests: list[pytest.Item], timeout: float, tracer: coverage.Coverage | None = None
) -> Iterator[tuple[pytest.Item, str, float]]:
    """Yield each test with "passed", "failed" or "hung", and with its seconds."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        os.chmod(scratch, 0o711)  # some tests become another user
        if (child := os.fork()) == 0:
            try:
                os.setsid()
                os.environ["TMPDIR"] = tempfile.tempdir = scratch
                resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_LIMIT, MEMORY_LIMIT))
                _send_results(tests, sender, tracer)
            finally:
                os._exit(0)
        sender.close()
        try:
            for test in tests:
                start = time.monotonic()
                try:
                    result = receiver.recv() if receiver.poll(timeout) else "hung"
                except EOFError:
                    result = "failed"
                yield test, result, time.monotonic() - start
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
            os.waitpid(child, 0)


def _send_results(
    tests: list[pytest.Item], sender: Connection, tracer: coverage.Coverage | None
) -> None:
    if tracer:
        tracer.start()
    for test, following in zip_longest(tests, tests[1:]):
        if tracer:
            tracer.switch_context(test.nodeid)
        test.session.testsfailed = 0
        test.config.hook.pytest_runtest_protocol(item=test, nextitem=following)
        if tracer:
            tracer.save()
        sender.send("failed" if test.session.testsfailed else "passed")


@contextmanager
def replace_source(path: str, source: str) -> Iterator[None]:
    """Change a module in this process, and on disk for the programs that tests start."""
    file = Path(import_module(path.removesuffix(".py").replace("/", ".")).__file__)
    assert file.samefile(path), f"{file} was imported instead of the copy"
    original = file.read_text()
    try:
        _install_source(file, source)
        yield
    finally:
        _install_source(file, original)


def _install_source(file: Path, source: str) -> None:
    old, new = (
        _walk_code(compile(text, file, "exec", dont_inherit=True))
        for text in (file.read_text(), source)
    )
    replacements = dict(zip(old, new, strict=True))
    file.write_text(source)
    Path(cache_from_source(file)).unlink(missing_ok=True)  # its size and second may still match
    gc.unfreeze()  # get_objects omits frozen objects
    for function in gc.get_objects():
        if type(function) is FunctionType and function.__code__.co_filename == str(file):
            function.__code__ = replacements[function.__code__]
    gc.freeze()


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk_code(constant)
