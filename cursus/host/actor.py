"""Name the account of this process for the history of operations."""

import os

from cursus.formats.history import Actor
from cursus.host.access import Account
from cursus.host.system import UNIX


def find_actor() -> Actor:
    """Return who runs this process. Call it before the process changes to the broker's account."""
    if not UNIX:
        return Actor(account=os.environ.get("USERNAME"))
    return Actor(account=Account.current().name, sudo_user=os.environ.get("SUDO_USER") or None)
