"""Divide the file descriptors of the process between clients, logs and everything else.

The server and ``open_logs`` take their limits from here. Each part has its own share, so that
clients cannot take the descriptors that the storage or the health pages need.
"""

import resource
from typing import Final, NamedTuple

#: Maximum number of connections to each of the two HTTP ports.
HTTP_CONNECTIONS: Final = 16
#: Descriptors for the HTTP connections, for the files that the 16 running jobs open, and for the
#: standard streams, the event loop, the ports, the journal and the process of a compaction.
RESERVE: Final = 2 * HTTP_CONNECTIONS + 16 * 5 + 32
#: Maximum number of descriptors for one log: the log file, the index, the lock, and either the
#: checksum file or a new file that is opened before an old file is closed.
_DESCRIPTORS_PER_LOG: Final = 4
_UNLIMITED: Final = 1 << 20


class Shares(NamedTuple):
    """How many clients can connect, and how many logs can keep their files open."""

    clients: int
    logs: int


def limit() -> int:
    """Return how many descriptors the process may have."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _UNLIMITED if soft == resource.RLIM_INFINITY else soft


def can_spare(descriptor: int) -> bool:
    """May a file stay open only to save time? A new ``descriptor`` has the lowest free number."""
    return descriptor < limit() // 8


def shares(descriptors: int, wanted_clients: int) -> Shares:
    """Divide ``descriptors``. Clients get at most three quarters of what the reserve leaves."""
    available = descriptors - RESERVE
    clients = min(wanted_clients, max(available * 3 // 4, 8))
    # However low the limit is, 8 clients and 4 logs are permitted.
    return Shares(clients, max((available - clients) // _DESCRIPTORS_PER_LOG, 4))


def needed_for(clients: int) -> int:
    """Return the lowest limit that permits this number of clients."""
    # The inverse of the three quarters in ``shares``, rounded up.
    return RESERVE + (clients * 4 + 2) // 3
