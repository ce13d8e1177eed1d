"""Set the line ``Status:`` of ``systemctl status``, by the protocol of sd_notify(3)."""

import os
import socket
from contextlib import suppress
from typing import Final

from cursus.console.display import safe_text

#: systemd ignores a message above 4,096 bytes, and a character takes up to four.
_MAX_CHARACTERS: Final = 1000


def send_status(text: str) -> None:
    """Tell systemd the state of this service, if its unit has ``NotifyAccess``.

    This neither waits nor fails, because the service's work matters more than its status.
    """
    if not (address := os.environ.get("NOTIFY_SOCKET")):
        return
    if address.startswith("@"):  # the abstract namespace
        address = f"\0{address[1:]}"
    message = f"STATUS={safe_text(text)[:_MAX_CHARACTERS]}".encode()
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.sendto(message, socket.MSG_DONTWAIT, address)
