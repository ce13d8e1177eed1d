"""The state that all requests of a connection share."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import ref

from cursus.broker.partition.partition import Partition
from cursus.formats.history import Actor


class CursorKey(NamedTuple):
    """Identifies a read position. Two members on one connection have separate positions.

    ``partition`` refers to the object, because a name can belong to a new log after the topic is
    deleted or truncated.
    """

    group: str
    member: str
    partition: ref[Partition]


@dataclass(slots=True, eq=False)
class Session:
    """The state of a connection.

    ``principal`` is empty before a login. ``cursors`` contains the next offset to read for each
    consumer on the connection.

    ``input_closed`` is true if the client has closed its side and no longer waits for new records.
    ``on_input_closed`` is called at that moment. ``has_next_request`` and ``on_next_request`` are
    the same for a request that has arrived, and has to wait for the current one.
    """

    peer: str
    principal: str = ""
    authenticated: bool = False
    cursors: dict[CursorKey, int] = field(default_factory=dict)
    input_closed: bool = False
    on_input_closed: Callable[[], None] | None = None
    has_next_request: bool = False
    on_next_request: Callable[[], None] | None = None

    @property
    def actor(self) -> Actor:
        """The client, for the history of operations."""
        return Actor(principal=self.principal or None, address=self.peer.rpartition(":")[0] or None)

    def mark_next_request(self) -> None:
        """Record that another request is waiting."""
        self.has_next_request = True
        if self.on_next_request is not None:
            self.on_next_request()

    def mark_input_closed(self) -> None:
        """Record that the client has closed its side."""
        self.input_closed = True
        if self.on_input_closed is not None:
            self.on_input_closed()
