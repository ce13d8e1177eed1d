"""The health check of the image. It exits with 0 if the broker in this container is ready."""

import os
import sys
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPConnection

# These imports cost more than the rest of the check.
lazy from cursus.settings.load import read_valid_settings
lazy from cursus.settings.table import ConfigError


def find_port() -> int:
    """Return the health port. As for the broker, the variable overrides the file."""
    port = os.environ.get("HEALTH_CHECK_PORT")
    if not port and (file := os.environ.get("CONFIG_PATH")):
        # A broker keeps running after a bad edit of its file.
        with suppress(OSError, ConfigError):
            port = read_valid_settings(file).get("health_check_port")
    return int(port or 9080)


if __name__ == "__main__":
    # Unlike urllib, http.client ignores http_proxy, which Docker can set in every container.
    health = HTTPConnection("127.0.0.1", find_port(), timeout=2)
    # /live returns status 200 even if the broker refuses its log directory.
    health.request("GET", "/ready")
    sys.exit(health.getresponse().status != HTTPStatus.OK)
