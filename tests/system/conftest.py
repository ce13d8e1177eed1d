"""Fixtures that run a test over TCP and over TLS."""

from support.broker_process import served, shared_brokers  # noqa: F401
from support.operator_site import site  # noqa: F401
from support.transports import transport  # noqa: F401
