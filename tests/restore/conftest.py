"""Restoring is tested through the command line."""

from cli.conftest import broker, cursus, served, shared_brokers, transport  # noqa: F401
