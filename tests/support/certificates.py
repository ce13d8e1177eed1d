"""Create a self-signed certificate for a test of TLS."""

import subprocess
from pathlib import Path


def certificate(folder: Path, name: str, days: int = 2, kind: str = "DNS") -> tuple[Path, Path]:
    """A certificate for a host name, or an address of the ``kind`` IP, and its key."""
    key, request, found = (folder / f"{name}.{suffix}" for suffix in ("key", "request", "pem"))
    subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName={kind}:{name}"]
    new = ["openssl", "req", "-new", "-newkey", "rsa:2048", "-nodes", *subject]
    subprocess.run([*new, "-keyout", key, "-out", request], check=True, capture_output=True)
    sign = ["openssl", "x509", "-req", "-copy_extensions", "copy", "-days", str(days)]
    files = ["-in", request, "-signkey", key, "-out", found]
    subprocess.run([*sign, *files], check=True, capture_output=True)
    return found, key
