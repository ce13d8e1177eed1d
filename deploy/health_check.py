"""The health check of the image. It exits with 0 if the broker in this container is ready.

With the argument ``/live``, it is enough that the broker responds.
"""

import os
import sys
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPConnection

# These imports cost more than the rest of the check.
lazy from cursus.settings.load import read_valid_settings
lazy from cursus.settings.table import ConfigError


def find_address() -> tuple[str, int]:
    """Return the address of the health port. As for the broker, a variable overrides the file."""
    in_file = {}
    if file := os.environ.get("CONFIG_PATH"):
        # A broker keeps running after a bad edit of its file.
        with suppress(OSError, ConfigError):
            in_file = read_valid_settings(file)
    host = os.environ.get("MONITORING_HOST") or in_file.get("monitoring_host") or "127.0.0.1"
    port = os.environ.get("HEALTH_CHECK_PORT") or in_file.get("health_check_port") or 9080
    return host, int(port)


if __name__ == "__main__":
    # Unlike urllib, http.client ignores http_proxy, which Docker can set in every container.
    health = HTTPConnection(*find_address(), timeout=5)
    # /live returns status 200 even if the broker refuses its log directory.
    health.request("GET", sys.argv[1] if sys.argv[1:] else "/ready")
    sys.exit(health.getresponse().status != HTTPStatus.OK)
