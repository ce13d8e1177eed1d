"""Protocol violations: the exception and its codes.

A :class:`WireError` means that received bytes violate Wire v2, or that a value cannot be sent.
After a violation, a server closes the connection without a response. But if only the batch in a
``PUBLISH`` is invalid, the server responds with an error. If a server refuses a valid request, it
responds with an :class:`~cursus.wire.error_reply.ErrorReply`.

Source: docs/spec/wire-v2.md, sections 2.1 and 3 to 6; docs/spec/README.md, decision 51.
"""

from collections.abc import Mapping
from typing import Final, Literal

#: Values of the label ``reason`` of ``cursus_wire_protocol_failures_total``.
FailureReason = Literal[
    "invalid_frame",
    "frame_too_large",
    "checksum_mismatch",
    "compression_mismatch",
    "decompression_rejected",
    "unknown",
]


class WireError(ValueError):
    """Received bytes violate Wire v2, or a value cannot be sent.

    ``code`` is a key of :data:`VIOLATIONS`. ``position`` is relative to the start of the decoded
    bytes. For the errors of a connection, it is relative to the first byte of the connection.
    """

    #: For ``bad_magic``, the bytes with which the frame starts.
    magic = b""

    def __init__(self, code: str, message: str, position: int = 0, *, magic: bytes = b"") -> None:
        super().__init__(code, message, position)
        self.magic = magic
        self.code = code
        self.message = message
        self.position = position

    def __str__(self) -> str:
        return f"{self.code}: {self.message}"

    def shift_position(self, distance: int) -> WireError:
        """Return the same error with a position that is ``distance`` bytes higher."""
        return WireError(self.code, self.message, self.position + distance, magic=self.magic)

    @property
    def reason(self) -> FailureReason:
        """Return the metric label for this error."""
        return _REASONS.get(self.code, "invalid_frame" if self.code in VIOLATIONS else "unknown")


_REASONS: Final[Mapping[str, FailureReason]] = frozendict(
    {
        "frame_too_large": "frame_too_large",
        "checksum_mismatch": "checksum_mismatch",
        "compression_mismatch": "compression_mismatch",
        "compression_not_explicit": "compression_mismatch",
        "negotiation_flags_not_zero": "compression_mismatch",
        "decompress_failed": "decompression_rejected",
        "decoded_length_mismatch": "decompression_rejected",
    }
)

#: Every code of a :class:`WireError`, with its meaning.
VIOLATIONS: Final[Mapping[str, str]] = frozendict(
    {
        # Frames
        "frame_truncated_header": "The connection ended inside a frame header.",
        "bad_magic": "The frame does not start with CRS2, so the peer speaks another protocol.",
        "unsupported_version": "The frame has a protocol version other than 2.",
        "invalid_kind": "The frame kind is not between 1 and 5.",
        "invalid_flags": "A reserved flag is set.",
        "negotiation_flags_not_zero": "A negotiation frame claims to be compressed.",
        "compression_not_explicit": "The frame does not state its compression.",
        "compression_mismatch": "The frame uses another compression than the negotiated one.",
        "frame_too_large": "A length in the frame header is above 64 MiB.",
        "invalid_status": "The status is not allowed for this kind of frame.",
        "missing_request_id": "The request id is 0.",
        "negotiation_command_required": "A negotiation frame names another command.",
        "unknown_command_id": "No command has this id.",
        "frame_truncated_payload": "The connection ended inside a frame payload.",
        "frame_length_mismatch": "Bytes follow the frame in a buffer that holds one frame.",
        "checksum_mismatch": "The CRC32C of the payload is wrong.",
        "decompress_failed": "The compressed payload is damaged.",
        "decoded_length_mismatch": "The payload does not have the length that the header states.",
        # Negotiation
        "negotiation_required": "The first frame of the connection is not a negotiation.",
        "invalid_compression_count": "A client must offer between 1 and 4 compressions.",
        "unsupported_compression": "The client offers a compression that does not exist.",
        "duplicate_compression": "The client offers a compression twice.",
        "invalid_version_range": "The offered versions are not a range from 1 upwards.",
        "version_out_of_range": "The client does not speak version 2.",
        "no_common_compression": "The broker supports none of the offered compressions.",
        "invalid_negotiation_response": "The broker chose an unknown version or compression.",
        "compression_not_requested": "The broker chose a compression that was not offered.",
        "negotiation_rejected": "The broker rejected the negotiation.",
        # Requests and replies
        "request_kind_required": "A client sent a frame that is not a request.",
        "invalid_application_command": "NEGOTIATE was sent as an ordinary request.",
        "batch_requires_publish": "A batch was sent with a command other than PUBLISH.",
        "response_kind_required": "A broker sent a frame that is not a reply.",
        "unexpected_response": "The reply does not belong to the request that is next in order.",
        "bad_command_magic": "The request payload is neither a command nor a batch.",
        "unsupported_command_version": "The command payload has a schema version other than 2.",
        "too_many_arguments": "The command has more than 1,024 positionals or fields.",
        "invalid_positional": "A positional argument is empty or contains whitespace.",
        "invalid_field_name": "A field name has characters that are not allowed.",
        "invalid_field_value": "The broker would read another value than the one to be sent.",
        "duplicate_field": "A field name is repeated.",
        "invalid_retryable": "The retryable mark of an error is neither 0 nor 1.",
        "invalid_error_class": "The error has no code, or a class that is not between 1 and 8.",
        # Offset lists
        "missing_offset_pairs": "The list of offsets is empty.",
        "too_many_offset_pairs": "The list of offsets has more than 1,024 entries.",
        "invalid_offset_pair": "An entry of the list does not have the form P<partition>:<offset>.",
        "invalid_partition": "A partition in the list is not a number from 0 upwards.",
        "invalid_offset": "An offset in the list is not an unsigned 64-bit number.",
        "duplicate_partition": "A partition is repeated in the list.",
        # Batches and records
        "bad_batch_magic": "The payload does not start with CBV2.",
        "unsupported_batch_version": "The batch has a version other than 2.",
        "unknown_batch_flags": "The batch has a flag that this version does not know.",
        "invalid_acks": "The acks of the batch are not one of 0, none, 1, -1, all.",
        "too_many_records": "The batch has more than 100,000 records.",
        "routing_conflict": "A record names another topic or partition than its batch.",
        "unsupported_record_version": (
            "A record has a version other than 2 or 3, or version 3 with an event ID or a digest."
        ),
        "unknown_presence_bits": "A record has fields that this version does not know.",
        "invalid_transaction_state": "A transaction state is not open, committed or aborted.",
        "invalid_transaction_marker": "A transaction marker is neither commit nor abort.",
        "invalid_control_batch_type": "A control type is not transaction.",
        "value_out_of_range": "A number does not fit its field.",
        # All payloads
        "truncated": "A field runs past the end of the payload.",
        "trailing_bytes": "Bytes follow the last field of the payload.",
    }
)
