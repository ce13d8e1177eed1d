"""The CRC32C (Castagnoli) checksum, which protects records and the frames of the protocol.

``crc32c(data, initial)`` continues from ``initial``, the checksum of the bytes before ``data``. The
default is 0, the checksum of no bytes. ``crc32c(b"123456789") == 0xE3069283``.

``data`` can be any contiguous buffer. It is read in place, and from 16 KiB on without the GIL, so
no other thread may change it during the call.

Source: docs/spec/segments.md, section 20.
"""

from typing import Final

from fastcrc.crc32 import iscsi

#: A wrapper function would cost about as much as the checksum of a small record.
crc32c: Final = iscsi
