"""Run a server or client test once over TCP and once over TLS, with the fixture ``transport``."""

import socket
import ssl
import subprocess
from pathlib import Path

import pytest


class Transport:
    """What a broker and its clients need to talk over TCP, or over TLS with a certificate."""

    def __init__(self, certificate: Path | None = None) -> None:
        self.certificate = certificate and str(certificate)
        self.context = certificate and ssl.create_default_context(cafile=certificate)
        #: Settings of the broker.
        self.settings: dict[str, str] = {}
        if certificate:
            self.settings = {
                "use_tls": "true",
                "tls_cert_path": str(certificate),
                "tls_key_path": str(certificate.with_suffix(".key")),
            }

    def connect(self, port: int, timeout: float = 20) -> socket.socket:
        """A blocking connection to a port of this machine."""
        found = socket.create_connection(("127.0.0.1", port), timeout)
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.context is None:
            return found
        return self.context.wrap_socket(found, server_hostname="127.0.0.1")


TCP = Transport()


def tls_in(folder: Path) -> Transport:
    """TLS with a self-signed certificate for 127.0.0.1, which is created once in ``folder``."""
    certificate = folder / "broker.pem"
    if not certificate.exists():
        words = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
            " -subj /CN=broker -addext subjectAltName=IP:127.0.0.1,DNS:localhost"
            " -keyout broker.key -out broker.pem"
        )
        subprocess.run(words.split(), cwd=folder, check=True, capture_output=True)
    return Transport(certificate)


@pytest.fixture(params=["tcp", "tls"])
def transport(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Transport:
    return TCP if request.param == "tcp" else tls_in(tmp_path_factory.getbasetemp())
