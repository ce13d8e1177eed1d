"""The way of a large request through the limits of ``cursus.server.context.admission``."""

from __future__ import annotations

from collections.abc import Callable

from cursus.server.context.admission import Admission
from cursus.wire.frame import Header


class Arrival:
    """A large request, from its header until its handler gets it.

    ``go_on`` is called when the request no longer has to wait.
    """

    __slots__ = (
        "_abandoned",
        "_admission",
        "_go_on",
        "_queued",
        "admitted",
        "header",
        "occupied",
        "size",
    )

    def __init__(self, admission: Admission, header: Header, go_on: Callable[[], None]) -> None:
        self.header = header
        #: The bytes that count while the request is admitted.
        self.size = header.encoded_length + header.decoded_length
        #: The bytes that count while the request is arriving.
        self.occupied = 0
        self.admitted = False
        self._admission = admission
        self._go_on = go_on
        self._queued = self._abandoned = False

    @property
    def fits(self) -> bool:
        """Is there room for the rest of the payload?"""
        return self._admission.has_room_for(self.header.encoded_length - self.occupied)

    @property
    def paused(self) -> bool:
        """Is the rest of the payload waiting for room?"""
        return self._go_on in self._admission.paused

    @property
    def waits(self) -> bool:
        """Is the request waiting for the broker, and not for its client?"""
        return self._queued or self.paused

    def count(self, received: int) -> bool:
        """Count the ``received`` bytes of the payload. Return False if the rest has to wait."""
        if received == self.occupied == self.header.encoded_length:
            return True
        if not self.fits:
            self._admission.paused[self._go_on] = self.header.encoded_length - self.occupied
            return False
        self._admission.paused.pop(self._go_on, None)
        self._admission.arriving += received - self.occupied
        self.occupied = received
        return True

    def enter(self) -> bool:
        """Ask for the admission of the complete request. Return False if it has to wait."""
        if not self.admitted and not self._queued:
            if self._admission.enter(self.size, self._let_in):
                self._admit()
            else:
                self._queued = True
        return self.admitted

    def _let_in(self) -> bool:
        if not self._abandoned:
            self._admit()
            self._go_on()
        return self.admitted

    def _admit(self) -> None:
        self._admission.arriving -= self.occupied
        self.admitted, self._queued, self.occupied = True, False, 0

    def abandon(self) -> None:
        """Return the memory, because the client has disconnected."""
        admission, self._abandoned = self._admission, True
        admission.abandoned += self.waits
        admission.paused.pop(self._go_on, None)
        if self.admitted:
            admission.judged()
            admission.release(self.size)
        else:
            admission.dropped(self.occupied)
