"""The pytest plugin under its earlier name, for ``pytest -p inspect_db.pytest_plugin``."""

from pytest_cursus import *  # noqa: F403  # pytest looks for hooks and fixtures here
