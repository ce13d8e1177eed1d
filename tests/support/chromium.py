"""Start Debian's Chromium for the tests in a real browser."""

import shutil

import pytest

_PATH = shutil.which("chromium")
#: Without these it looks for hosts of its maker at every start.
_FLAGS = [
    *("--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update"),
]
needs_chromium = pytest.mark.skipif(_PATH is None, reason="Debian's chromium is not installed")


def launch_chromium(playwright):
    return playwright.chromium.launch(executable_path=_PATH, args=_FLAGS)
