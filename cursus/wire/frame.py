"""The frame format. Every message of the protocol is one frame with a header and a payload.

::

     0  u32   magic "CRS2"
     4  u16   version            exactly 2
     6  u8    kind               1 negotiation request, 2 negotiation response,
                                 3 request, 4 response, 5 stream
     7  u8    flags              kinds 3 to 5: bit 0 is set, bits 1-3 are the compression;
                                 kinds 1 and 2: 0, because they are never compressed
     8  u16   command            see ``Command``; a reply repeats the command of the request
    10  u16   status             0 none, 1 ok, 2 error, 3 stream end
    12  u64   request id         chosen by the client; a reply repeats the ID
    20  u32   encoded length     size of the payload in the frame, at most 64 MiB
    24  u32   decoded length     size of the decompressed payload, at most 64 MiB
    28  u32   CRC32C             checksum of the encoded payload, without the header
    32  byte  payload[encoded length]

A receiver checks the whole header before it allocates memory for the payload. After an invalid
frame, it closes the connection, because the start of the next frame is unknown.

Source: docs/spec/wire-v2.md, section 2.
"""

import struct
from enum import IntEnum
from typing import Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.formats.crc32c import crc32c
from cursus.wire.compression import Compression, compress, decompress
from cursus.wire.errors import WireError

MAGIC: Final = b"CRS2"
VERSION: Final = 2
HEADER_BYTES: Final = 32
MAX_PAYLOAD_BYTES: Final = 67_108_864

# Where each field begins in the header. A ``WireError`` has the position of the invalid field.
VERSION_POSITION: Final = 4
KIND_POSITION: Final = 6
FLAGS_POSITION: Final = 7
COMMAND_POSITION: Final = 8
STATUS_POSITION: Final = 10
REQUEST_ID_POSITION: Final = 12
ENCODED_LENGTH_POSITION: Final = 20
DECODED_LENGTH_POSITION: Final = 24

_HEADER: Final = struct.Struct(">4sHBBHHQIII")
#: The whole header, with all fields before the request ID as one value.
_START_AND_REST: Final = struct.Struct(">12sQIII")
assert _HEADER.size == _START_AND_REST.size == HEADER_BYTES


#: The type of an encoded payload. It includes arrays, because the columnar codec for batches
#: returns an array.
type Payload = bytes | NDArray[np.uint8]
#: The header and the payload of a frame to send.
type EncodedFrame = tuple[bytes, bytes | memoryview]


class Kind(IntEnum):
    """The kind of a frame."""

    # The hash function of ``Enum`` is slow, because it is written in Python. Use that of ``int``.
    __hash__ = int.__hash__

    NEGOTIATION_REQUEST = 1
    NEGOTIATION_RESPONSE = 2
    REQUEST = 3
    RESPONSE = 4
    STREAM = 5


class Status(IntEnum):
    """The status of a reply. Requests always have the status ``NONE``."""

    NONE = 0
    OK = 1
    ERROR = 2
    STREAM_END = 3


class Command(IntEnum):
    """The commands, with their numbers in the protocol."""

    __hash__ = int.__hash__

    AUTH = 1
    CREATE = 2
    ALTER_TOPIC_CONFIG = 3
    DELETE = 4
    TRUNCATE = 5
    LIST = 6
    LIST_CLUSTER = 7
    CLUSTER_STATUS = 8
    ELECT_LEADER = 9
    PUBLISH = 10
    CONSUME = 11
    STREAM = 12
    HELP = 13
    HEARTBEAT = 14
    JOIN_GROUP = 15
    SYNC_GROUP = 16
    LEAVE_GROUP = 17
    COMMIT_OFFSET = 18
    BATCH_COMMIT = 19
    REGISTER_GROUP = 20
    GROUP_STATUS = 21
    FETCH_OFFSET = 22
    LIST_GROUPS = 23
    LIST_OFFSETS = 24
    DESCRIBE = 25
    INIT_PRODUCER_ID = 26
    BEGIN_TXN = 27
    TXN_PUBLISH = 28
    SEND_OFFSETS_TO_TXN = 29
    END_TXN = 30
    TXN_STATUS = 31
    APPEND_STREAM = 32
    READ_STREAM = 33
    SAVE_SNAPSHOT = 34
    READ_SNAPSHOT = 35
    STREAM_VERSION = 36
    REPLICATE_MESSAGE = 37
    REPLICATE_SNAPSHOT = 38
    LIST_SNAPSHOTS = 39
    FETCH_SNAPSHOT = 40
    CATCHUP_SNAPSHOTS = 41
    FIND_COORDINATOR = 42
    RAFT_APPLY = 43
    METADATA = 44
    INTERNAL_BATCH = 45
    NEGOTIATE = 46
    EXIT = 47
    JOIN_CLUSTER = 48
    LEAVE_CLUSTER = 49
    HEARTBEAT_CLUSTER = 50
    # The broker knows these commands of later upstream releases only to refuse them by name. The
    # number 51, which only replicas send, is missing because a test vector makes it invalid.
    AGGREGATE_REPLAY_PROOF = 52
    AGGREGATE_EVENT_RANGE_READ = 53
    TXN_APPEND_STREAM = 54
    BROWSE_MESSAGES = 55
    READ_STREAM_HISTORY = 56
    REASSIGN_PARTITION = 57
    BOOTSTRAP_BEGIN = 58
    BOOTSTRAP_CHUNK = 59
    BOOTSTRAP_RELEASE = 60
    TRUNCATE_INSTANCE = 61
    REPLICATE_COMMIT_EVIDENCE = 62
    PARTITION_LOCAL_READMIT = 63


#: Tables to find a member by its number. This is three times faster than calling the enumeration.
_KINDS: Final = (None, *Kind)
_COMMANDS: Final = {command.value: command for command in Command}
_STATUSES: Final = tuple(Status)
_COMPRESSIONS: Final = tuple(Compression)
_NEGOTIATION: Final = frozenset({Kind.NEGOTIATION_REQUEST, Kind.NEGOTIATION_RESPONSE})
_ALLOWED_STATUSES: Final = {
    Kind.NEGOTIATION_REQUEST: (Status.NONE,),
    Kind.NEGOTIATION_RESPONSE: (Status.OK, Status.ERROR),
    Kind.REQUEST: (Status.NONE,),
    Kind.RESPONSE: (Status.OK, Status.ERROR),
    Kind.STREAM: (Status.OK, Status.ERROR, Status.STREAM_END),
}


class Header(msgspec.Struct, frozen=True):
    """A checked frame header."""

    kind: Kind
    compression: Compression
    command: Command
    status: Status
    request_id: int
    encoded_length: int
    decoded_length: int
    checksum: int


#: Decoded values of the first 12 bytes of valid headers. Only a few thousand values are possible.
_HEADER_START_CACHE: Final[dict[bytes, tuple[Kind, Compression, Command, Status]]] = {}


def decode_header(data: bytes | bytearray | memoryview, negotiated: Compression | None) -> Header:
    """Decode the header in the first 32 bytes of ``data``.

    ``negotiated`` is the compression of the connection, or ``None`` before the negotiation. Raises
    :class:`WireError` for the first check of the specification that fails. The error contains the
    position of the invalid field.
    """
    if len(data) >= HEADER_BYTES:
        start, request_id, encoded_size, decoded_size, checksum = _START_AND_REST.unpack_from(data)
        cached = _HEADER_START_CACHE.get(start)
        if cached is not None:
            kind, compression, command, status = cached
            is_within_limit = (
                encoded_size <= MAX_PAYLOAD_BYTES and decoded_size <= MAX_PAYLOAD_BYTES
            )
            if compression is negotiated and request_id and is_within_limit:
                return Header(
                    kind,
                    compression,
                    command,
                    status,
                    request_id,
                    encoded_size,
                    decoded_size,
                    checksum,
                )
    header = _decode_and_check_header(data, negotiated)
    _HEADER_START_CACHE[bytes(data[:REQUEST_ID_POSITION])] = (
        header.kind,
        header.compression,
        header.command,
        header.status,
    )
    return header


def _decode_and_check_header(
    data: bytes | bytearray | memoryview, negotiated: Compression | None
) -> Header:
    """Decode a header without the cache, with all checks of the specification in their order."""
    if len(data) < HEADER_BYTES:
        raise WireError("frame_truncated_header", f"{len(data)} of 32 header bytes", len(data))
    (
        magic,
        version,
        kind_id,
        flags,
        command,
        status,
        request_id,
        encoded_size,
        decoded_size,
        checksum,
    ) = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise WireError(
            "bad_magic", f"the frame starts with {magic.hex(' ')}, not with CRS2", magic=magic
        )
    if version != VERSION:
        raise WireError("unsupported_version", f"protocol version {version}", VERSION_POSITION)
    if not 1 <= kind_id <= 5:
        raise WireError("invalid_kind", f"frame kind {kind_id}", KIND_POSITION)
    kind = _KINDS[kind_id]
    assert kind is not None
    compression = _check_flags(kind, flags, negotiated)
    if encoded_size > MAX_PAYLOAD_BYTES or decoded_size > MAX_PAYLOAD_BYTES:
        message = f"lengths {encoded_size} and {decoded_size}; the limit is {MAX_PAYLOAD_BYTES}"
        position = (
            ENCODED_LENGTH_POSITION if encoded_size > MAX_PAYLOAD_BYTES else DECODED_LENGTH_POSITION
        )
        raise WireError("frame_too_large", message, position)
    if status not in _ALLOWED_STATUSES[kind]:
        raise WireError(
            "invalid_status", f"status {status} in a frame of kind {kind_id}", STATUS_POSITION
        )
    if kind in _NEGOTIATION:
        if command != Command.NEGOTIATE:
            message = f"a negotiation frame with command {command}"
            raise WireError("negotiation_command_required", message, COMMAND_POSITION)
    elif not request_id:
        raise WireError("missing_request_id", "the request id is 0", REQUEST_ID_POSITION)
    if command not in _COMMANDS:
        raise WireError("unknown_command_id", f"command id {command}", COMMAND_POSITION)
    return Header(
        kind,
        compression,
        _COMMANDS[command],
        _STATUSES[status],
        request_id,
        encoded_size,
        decoded_size,
        checksum,
    )


def _check_flags(kind: Kind, flags: int, negotiated: Compression | None) -> Compression:
    """Return the compression from the flags, after checks 5 to 8 of the specification."""
    if flags & 0xF0:
        raise WireError("invalid_flags", f"flags {flags:#04x}", FLAGS_POSITION)
    if kind in _NEGOTIATION:
        if flags:
            message = f"a negotiation frame with flags {flags:#04x}"
            raise WireError("negotiation_flags_not_zero", message, FLAGS_POSITION)
        return Compression.NONE
    if not flags & 1:
        raise WireError("compression_not_explicit", f"flags {flags:#04x}", FLAGS_POSITION)
    compression_id = flags >> 1
    is_known = compression_id < len(_COMPRESSIONS)
    if not is_known or (negotiated is not None and negotiated != compression_id):
        expected = "any known one" if negotiated is None else negotiated.name.lower()
        message = f"compression {compression_id} in a frame, negotiated: {expected}"
        raise WireError("compression_mismatch", message, FLAGS_POSITION)
    return _COMPRESSIONS[compression_id]


def decode_payload(header: Header, data: bytes | bytearray | memoryview) -> bytes:
    """Check and decompress the payload of a frame.

    Raises :class:`WireError` ``checksum_mismatch``, ``decompress_failed`` or
    ``decoded_length_mismatch``.
    """
    payload = bytes(data)
    checksum = crc32c(payload)
    if checksum != header.checksum:
        message = f"the payload has CRC32C {checksum:08x}, the header says {header.checksum:08x}"
        raise WireError("checksum_mismatch", message, position=0)
    if header.compression is Compression.NONE and len(payload) == header.decoded_length:
        return payload
    return decompress(header.compression, payload, header.decoded_length)


def decode_frame(data: bytes, negotiated: Compression | None) -> tuple[Header, bytes]:
    """Decode a buffer that contains exactly one frame.

    Raises :class:`WireError`. Its position is relative to the start of the frame.
    """
    header = decode_header(data, negotiated)
    received = len(data) - HEADER_BYTES
    if received < header.encoded_length:
        message = f"{received} of {header.encoded_length} payload bytes"
        raise WireError("frame_truncated_payload", message, len(data))
    end = HEADER_BYTES + header.encoded_length
    if received > header.encoded_length:
        message = f"{received - header.encoded_length} bytes after the frame"
        raise WireError("frame_length_mismatch", message, end)
    try:
        return header, decode_payload(header, memoryview(data)[HEADER_BYTES:])
    except WireError as error:
        raise WireError(error.code, error.message, HEADER_BYTES + error.position) from None


def encode_frame(
    kind: Kind,
    command: Command,
    status: Status,
    request_id: int,
    payload: Payload,
    compression: Compression = Compression.NONE,
) -> EncodedFrame:
    """Encode a frame. The header and the payload are returned separately, to avoid a copy.

    Raises :class:`WireError` ``frame_too_large``.
    """
    size = encoded_size = len(payload)
    if size > MAX_PAYLOAD_BYTES:
        raise WireError("frame_too_large", f"a payload of {size} bytes", DECODED_LENGTH_POSITION)
    if compression is not Compression.NONE:
        payload = compress(compression, bytes(payload))
        encoded_size = len(payload)
        if encoded_size > MAX_PAYLOAD_BYTES:
            raise WireError(
                "frame_too_large",
                f"a compressed payload of {encoded_size} bytes",
                ENCODED_LENGTH_POSITION,
            )
    flags = 0 if kind in _NEGOTIATION else compression << 1 | 1
    checksum = crc32c(payload)
    header = _HEADER.pack(
        MAGIC, VERSION, kind, flags, command, status, request_id, encoded_size, size, checksum
    )
    return header, payload if isinstance(payload, bytes) else payload.data
