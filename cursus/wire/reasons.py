"""The English phrases by which clients recognise some refusals.

The protocol has one error code for most failures of a command, and the cause is only in the text.
So the broker builds these texts here, and the client recognises them here. The phrases are a part
of the protocol, so they must never change.

Source: docs/spec/README.md, decision 78.
"""

import re
from typing import Final

#: A refusal has this field if a name or a size in the request is not allowed, although the protocol
#: has only the code of a failure for it (docs/spec/README.md, decision 102).
INVALID_FIELD: Final = "invalid"

# -- the fields of a fetch that damage has stopped (docs/spec/README.md, decision 111) ---------

CAUSE_FIELD: Final = "cause"
PLACE_FIELDS: Final = ("topic", "partition", "offset")
RECORD_CHANGED: Final = "record_changed"
RECORD_UNREADABLE: Final = "record_unreadable"
MARKER_DAMAGED: Final = "marker_damaged"
MARKER_LOST: Final = "marker_lost"

# -- the message of a refused PUBLISH --------------------------------------------------------

STALE_EPOCH: Final = "stale_producer_epoch"
SEQUENCE_GAP: Final = "idempotency gap"
SEQUENCE_ERROR: Final = "idempotency error"
#: The broker does not know the producer, or has forgotten it.
FIRST_SEQUENCE: Final = "must have seqNum 1"
_EXPECTED_SEQUENCE: Final = re.compile(
    rf"{SEQUENCE_GAP} for producer .*: expected (\d{{1,20}}), got"
)


def needs_new_epoch(message: str) -> bool:
    """Check whether the message of a refused PUBLISH tells the producer to start a new epoch.

    That is so if the broker has no state for the producer, or another epoch or sequence number.
    """
    return any(phrase in message for phrase in (STALE_EPOCH, SEQUENCE_GAP, SEQUENCE_ERROR))


def parse_expected_sequence(message: str) -> int | None:
    """Return the sequence number that a refused PUBLISH should have had, if the broker knows it."""
    match = _EXPECTED_SEQUENCE.search(message)
    return None if match is None else int(match[1])


# -- the field ``reason`` of any write that the guard of the free space has refused ----------

LOW_DISK_SPACE: Final = re.compile(r"\b\d+ bytes would leave \d+ free; \d+ have to stay")


def low_disk_space_reason(required: int, left: int, minimum: int) -> str:
    """Return the text that :data:`LOW_DISK_SPACE` matches. A failed write never has this reason."""
    return f"{required} bytes would leave {left} free; {minimum} have to stay"


# -- the field ``reason`` of a refused request about a transaction ---------------------------

PRODUCER_FENCED: Final = "producer fenced"
STILL_COMMITTING: Final = "is committing, and the commit is not finished"
TRANSACTION_LIMIT: Final = "a transaction can have at most"
#: Unlike the limit of one transaction, this one stops applying when other transactions end.
OPEN_LIMIT: Final = "the open transactions of this broker can have at most"
NOT_UTF8: Final = "is not valid UTF-8"
TOO_LONG: Final = "has more than"
#: Responses about a transaction have this field if the broker has aborted it after its time-out.
TIMEOUT_FIELD: Final = "exceeded_timeout_ms"
_INVALID: Final = re.compile(rf"{TRANSACTION_LIMIT}|the [\w ]+ ({NOT_UTF8}|{TOO_LONG} \d+ bytes)")


def not_open_reason(transactional_id: str, state: str) -> str:
    """Return the reason for a request that needs an open transaction."""
    return f"transaction {transactional_id} is {state}"


def is_aborted(reason: str) -> bool:
    """Is this the result of :func:`not_open_reason` for an aborted transaction?"""
    return reason.endswith(" is aborted")


def timeout_reason(timeout_ms: int | str) -> str:
    """Say why the broker aborted a transaction. The text continues a sentence after "because"."""
    return f"it was open for longer than its time-out of {timeout_ms} ms (transaction_timeout_ms)"


def is_invalid(reason: str) -> bool:
    """Check whether ``reason`` says that the request itself is invalid, so a retry cannot help.

    The error code of such a refusal suggests a failure of the broker.
    """
    return _INVALID.match(reason) is not None
