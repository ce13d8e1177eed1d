"""Create the control record (*marker*) that commits a transaction in one partition.

The marker is a ``CDM2`` record with these values. The other fields are copied from the
transaction::

    payload          __cursus_txn_control_marker__
    producer_id      txn-marker:<transactional id>:commit|abort
    control_type     transaction
    control_version  2
    control_key      i16 version 0, i16 type: 0 commit, 1 abort
    control_value    i16 version 0, i32 coordinator epoch

Source: docs/spec/segments.md, section 4.3; docs/spec/journal.md, section 3.1.
"""

import struct
from typing import Final, Literal

from cursus.catalogue.findings import FormatError
from cursus.formats.record import Record

PAYLOAD: Final = b"__cursus_txn_control_marker__"
#: Prefix of the producer IDs of markers. Clients must not use this prefix.
PRODUCER_PREFIX: Final = b"txn-marker:"

_TYPES: Final = {"commit": 0, "abort": 1}
_KEY: Final = struct.Struct(">hh")
_VALUE: Final = struct.Struct(">hi")
assert (_KEY.size, _VALUE.size) == (4, 6)


def marker_producer_id(transactional_id: str) -> str:
    """Return the producer ID of the commit markers of a transactional ID."""
    return f"{PRODUCER_PREFIX.decode()}{transactional_id}:commit"


def encode_control_fields(marker: str, coordinator_epoch: int) -> tuple[bytes, bytes]:
    """Encode the control key and the control value.

    Raises :class:`FormatError` ``txn_marker_invalid`` if the epoch does not fit into 32 bits.
    """
    if not -(2**31) <= coordinator_epoch < 2**31:
        text = f"coordinator epoch {coordinator_epoch} does not fit a marker"
        raise FormatError("txn_marker_invalid", text)
    return _KEY.pack(0, _TYPES[marker]), _VALUE.pack(0, coordinator_epoch)


def commit_marker(transactional_id: str, epoch: int, topic: str, partition: int) -> Record:
    """Create a commit marker, which makes the records of a transaction visible.

    The offset of the marker is 0. Raises the same errors as :func:`encode_control_fields`.
    """
    return create_marker(
        "commit",
        transactional_id.encode("utf-8", "surrogateescape"),
        epoch,
        topic,
        partition,
        producer_id=marker_producer_id(transactional_id).encode("utf-8", "surrogateescape"),
        sequence=1,
    )


def create_marker(
    marker: Literal["commit", "abort"],
    transactional_id: bytes,
    epoch: int,
    topic: str,
    partition: int,
    *,
    producer_id: bytes,
    sequence: int = 0,
    offset: int = 0,
) -> Record:
    """Create a marker of either kind. Raises the same errors as :func:`encode_control_fields`."""
    key, value = encode_control_fields(marker, epoch)
    return Record(
        topic=topic.encode("utf-8", "surrogateescape"),
        partition=partition,
        offset=offset,
        producer_id=producer_id,
        sequence=sequence,
        epoch=epoch,
        payload=PAYLOAD,
        transactional_id=transactional_id,
        transaction_state=b"committed" if marker == "commit" else b"aborted",
        transaction_marker=marker.encode(),
        control_type=b"transaction",
        control_version=2,
        control_coordinator_epoch=epoch,
        control_key=key,
        control_value=value,
    )
