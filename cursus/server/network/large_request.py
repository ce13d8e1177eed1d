"""Track one large request against the memory limits of ``cursus.server.context.admission``.

A connection creates a :class:`LargeRequest` when a frame header announces a large payload. The
request is *arriving* while the payload is read, and reading pauses if the rest would not fit. The
complete request is then *admitted*, or queued until it fits.
"""

from __future__ import annotations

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
        "header",
        "occupied",
        "size",
    )

    def __init__(self, admission: Admission, header: Header, on_resume: Callable[[], None]) -> None:
        self.header = header
        #: The bytes that count while the request is admitted.
        self.size = header.encoded_length + header.decoded_length
        #: The bytes that count while the request is arriving.
        self.occupied = 0
        self.admitted = False
        self._admission = admission
        self._on_resume = on_resume
        self._queued = self._abandoned = False

    @property
    def fits(self) -> bool:
        """Whether the rest of the payload fits within the limit."""
        return self._admission.has_room_for(self.header.encoded_length - self.occupied)

    @property
    def paused(self) -> bool:
        """Whether reading is paused until memory is free."""
        return self._on_resume in self._admission.paused

    @property
    def waits(self) -> bool:
        """Is the request waiting for the broker, and not for its client?"""
        return self._queued or self.paused

    def count(self, received: int) -> bool:
        """Count the ``received`` bytes of the payload. Return False if the rest has to wait."""
        if received == self.occupied == self.header.encoded_length:
            return True
        if not self.fits:
            self._admission.paused[self._on_resume] = self.header.encoded_length - self.occupied
            return False
        self._admission.paused.pop(self._on_resume, None)
        self._admission.arriving += received - self.occupied
        self.occupied = received
        return True

    def enter(self) -> bool:
        """Ask for the admission of the complete request. Return False if it has to wait."""
        if not self.admitted and not self._queued:
            if self._admission.enter(self.size, self._on_admitted):
                self._admit()
            else:
                self._queued = True
        return self.admitted

    def _on_admitted(self) -> bool:
        if not self._abandoned:
            self._admit()
            self._on_resume()
        return self.admitted

    def _admit(self) -> None:
        self._admission.arriving -= self.occupied
        self.admitted, self._queued, self.occupied = True, False, 0

    def abandon(self) -> None:
        """Return the memory, because the client has disconnected."""
        admission, self._abandoned = self._admission, True
        admission.abandoned += self.waits
        admission.paused.pop(self._on_resume, None)
        if self.admitted:
            admission.end_handling()
            admission.release(self.size)
        else:
            admission.discard_arriving(self.occupied)
