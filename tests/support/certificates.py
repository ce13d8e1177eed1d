"""Create a self-signed certificate for a test of TLS."""

from __future__ import annotations

import subprocess
from pathlib import Path


def certificate(folder: Path, name: str, days: int = 2) -> tuple[Path, Path]:
    """A certificate for a host name, and its key."""
    key, request, found = (folder / f"{name}.{kind}" for kind in ("key", "request", "pem"))
    subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{name}"]
    new = ["openssl", "req", "-new", "-newkey", "rsa:2048", "-nodes", *subject]
    subprocess.run([*new, "-keyout", key, "-out", request], check=True, capture_output=True)
    sign = ["openssl", "x509", "-req", "-copy_extensions", "copy", "-days", str(days)]
    files = ["-in", request, "-signkey", key, "-out", found]
    subprocess.run([*sign, *files], check=True, capture_output=True)
    return found, key
