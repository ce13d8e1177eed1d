"""Track one large request against the memory limits of ``cursus.server.context.admission``.

A connection creates a :class:`LargeRequest` when a frame header announces a large payload. The
request is *arriving* while the payload is read, and reading pauses if the rest would not fit. The
complete request is then *admitted*, or queued until it fits.

The limits and the totals of all connections are in one shared :class:`Admission` object. The
connection updates them through these calls::

    try_count_received(n)   after each read; after False, it stops reading from the socket
    request_admission()     when the payload is complete; after False, the request is queued
    abandon()               if the client disconnects before the handler gets the request

After False, ``on_resume`` tells the connection when to repeat the call. Once the handler has the
request, the connection itself returns the memory to the shared object.
"""

from collections.abc import Callable

from cursus.server.context.admission import Admission
from cursus.wire.frame import Header


class LargeRequest:
    """A large request, from its header until its handler gets it.

    ``on_resume`` is called when the request no longer has to wait.
    """

    __slots__ = (
        "_abandoned",
        "_admission",
        "_on_resume",
        "_queued",
        "admitted",
        "arriving_bytes",
        "header",
        "size",
    )

    def __init__(self, admission: Admission, header: Header, on_resume: Callable[[], None]) -> None:
        self.header = header
        #: The memory that is counted after admission: the payload as received, and decompressed.
        self.size = header.encoded_length + header.decoded_length
        #: The bytes that count while the request is arriving.
        self.arriving_bytes = 0
        self.admitted = False
        self._admission = admission
        self._on_resume = on_resume
        self._queued = self._abandoned = False

    @property
    def has_memory_for_rest(self) -> bool:
        """Whether the rest of the payload fits within the limit."""
        return self._admission.has_room_for(self.header.encoded_length - self.arriving_bytes)

    @property
    def is_reading_paused(self) -> bool:
        """Whether reading is paused until memory is free."""
        return self._on_resume in self._admission.paused_readers

    @property
    def is_waiting_for_broker(self) -> bool:
        """Is the request waiting for the broker, and not for its client?"""
        return self._queued or self.is_reading_paused

    def try_count_received(self, received: int) -> bool:
        """Note that ``received`` bytes of the payload have arrived in total.

        If the rest would not fit, count nothing, register ``on_resume`` with the number of missing
        bytes, and return False.
        """
        if received == self.arriving_bytes == self.header.encoded_length:
            return True
        if not self.has_memory_for_rest:
            self._admission.paused_readers[self._on_resume] = (
                self.header.encoded_length - self.arriving_bytes
            )
            return False
        self._admission.paused_readers.pop(self._on_resume, None)
        self._admission.arriving_bytes += received - self.arriving_bytes
        self.arriving_bytes = received
        return True

    def request_admission(self) -> bool:
        """Ask for the admission of the complete request. Return False if it has to wait."""
        if not self.admitted and not self._queued:
            if self._admission.admit_or_queue(self.size, self._on_admitted):
                self._admit()
            else:
                self._queued = True
        return self.admitted

    def _on_admitted(self) -> bool:
        """Take the admission of the queued request. Return False if its client has left."""
        if not self._abandoned:
            self._admit()
            self._on_resume()
        return self.admitted

    def _admit(self) -> None:
        self._admission.arriving_bytes -= self.arriving_bytes
        self.arriving_bytes = 0
        self.admitted = True
        self._queued = False

    def abandon(self) -> None:
        """Return the memory, because the client has disconnected."""
        self._abandoned = True
        admission = self._admission
        if self.is_waiting_for_broker:
            admission.abandoned += 1
        admission.paused_readers.pop(self._on_resume, None)
        if self.admitted:
            admission.release_slot()
            admission.release_bytes(self.size)
        else:
            admission.discard_arriving(self.arriving_bytes)
