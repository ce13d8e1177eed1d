"""The fixture for tests of what a consumer commits."""

from client.consumer.jobs import jobs  # noqa: F401
