"""Split received bytes into frames, and check each header before reading the payload.

Each connection of :mod:`cursus.wire.connection`, on a client or a server, has one receiver.

Received bytes are first written to a small buffer. If a payload does not fit into this buffer, a
second buffer with the size of the payload is allocated after the header has been checked. The
transport writes directly to the second buffer, so large payloads are not copied.
"""

from typing import Final

import numpy as np

from cursus.wire.compression import Compression
from cursus.wire.errors import WireError
from cursus.wire.frame import HEADER_BYTES, Header, decode_header, decode_payload

#: Size of the small buffer. Most requests fit into it.
SMALL_BUFFER_BYTES: Final = 4096


class FrameReceiver:
    """Splits received bytes into frames.

    The caller writes bytes to :meth:`get_buffer` and then calls :meth:`buffer_updated`. After that,
    it calls :meth:`read_header` and :meth:`read_payload` in turn until one of them returns
    ``None``. The positions of errors are relative to the start of the frame. ``frame_position`` is
    the position of the frame in the connection.
    """

    def __init__(self) -> None:
        self._small_buffer = memoryview(bytearray(SMALL_BUFFER_BYTES))
        #: The unread bytes are ``_small_buffer[_start:_end]``.
        self._start = self._end = 0
        #: The buffer for a large payload, of which ``_filled`` bytes have arrived.
        self._large_buffer: memoryview | None = None
        self._filled = 0
        self._header: Header | None = None
        self._discarding = False
        self.at_eof = False
        self.frame_position = 0
        self._next_position = 0

    def get_buffer(self) -> memoryview:
        """Return the buffer for the next bytes.

        The result is empty if the caller must first read the frames that have already arrived.
        """
        if self._large_buffer is not None:
            return self._large_buffer[self._filled :]
        if self._start == self._end:
            self._start = self._end = 0
            return self._small_buffer
        if self._start:
            left = self._end - self._start
            self._small_buffer[:left] = bytes(self._small_buffer[self._start : self._end])
            self._start = 0
            self._end = left
        return self._small_buffer[self._end :]

    def buffer_updated(self, count: int) -> None:
        """Process ``count`` bytes that were written to the start of the buffer."""
        if self._large_buffer is not None:
            self._filled += count
        elif not self._discarding:
            self._end += count

    def receive_eof(self) -> None:
        """Mark the end of the input. Frames that have already arrived can still be read."""
        self.at_eof = True

    def discard(self) -> None:
        """Discard all received bytes, and ignore all later bytes."""
        self._discarding = True
        self._start = self._end = 0
        self._large_buffer = self._header = None

    def read_header(self, negotiated: Compression | None) -> Header | None:
        """Return the header of the next frame, or ``None`` if it is not complete.

        Raises the same errors as :func:`cursus.wire.frame.decode_header`.
        """
        if self._header is None:
            self.frame_position = self._next_position
            if self._end - self._start >= HEADER_BYTES:
                self._header = decode_header(
                    self._small_buffer[self._start : self._end], negotiated
                )
                self._start += HEADER_BYTES
        return self._header

    @property
    def payload_is_large(self) -> bool:
        """Is there a complete payload that was too large for the small buffer?"""
        return self._large_buffer is not None and self._filled == len(self._large_buffer)

    def read_payload(self) -> bytes | None:
        """Return the payload of the current frame, or ``None`` if the payload is not complete.

        The current frame is the one whose header :meth:`read_header` has returned. This method
        allocates the buffer for a large payload. So call it only after the frame has been admitted.

        Raises the same errors as :func:`cursus.wire.frame.decode_payload`.
        """
        header = self._header
        assert header is not None
        size = header.encoded_length
        if self._large_buffer is None:
            end = self._start + size
            if end <= self._end:
                data = self._small_buffer[self._start : end]
                self._start = end
                return self._finish_frame(header, data)
            if size <= SMALL_BUFFER_BYTES:
                return None
            # A bytearray would be slower, because it would fill the buffer with zeros.
            self._large_buffer = np.empty(size, np.uint8).data
            self._filled = self._end - self._start
            self._large_buffer[: self._filled] = self._small_buffer[self._start : self._end]
            self._start = self._end = 0
        if self._filled < size:
            return None
        data, self._large_buffer = self._large_buffer, None
        return self._finish_frame(header, data)

    def _finish_frame(self, header: Header, data: memoryview) -> bytes:
        try:
            payload = decode_payload(header, data)
        except WireError as error:
            raise error.shift_position(HEADER_BYTES) from None
        self._header = None
        self._next_position += HEADER_BYTES + header.encoded_length
        return payload

    @property
    def has_free_space(self) -> bool:
        """Does :meth:`get_buffer` have free space for more bytes?"""
        if self._large_buffer is not None:
            return self._filled < len(self._large_buffer)
        return self._end - self._start < SMALL_BUFFER_BYTES

    @property
    def in_frame(self) -> bool:
        """Has an incomplete frame been received?"""
        return self._header is not None or self._end > self._start

    def finish(self) -> None:
        """Raise :class:`WireError` if the input ends with an incomplete frame."""
        received = self._filled if self._large_buffer is not None else self._end - self._start
        if self._header is not None:
            message = f"{received} of {self._header.encoded_length} payload bytes"
            raise WireError("frame_truncated_payload", message, HEADER_BYTES + received)
        if received:
            message = f"{received} of {HEADER_BYTES} header bytes"
            raise WireError("frame_truncated_header", message, received)
