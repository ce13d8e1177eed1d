"""Store and read back the *inventory*: the output of ``cursus-storage manifest inspect``.

A build stores it, and ``inspect-db inventory`` prints it from the database.

This document lists every record of ``__consumer_offsets``, so it is larger than that log. For a
large log, ``build.inventory`` has ``null`` instead of the list, and the list is made on request
from the stored scans.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from cursus.evidence.inventory import (
    ConsumerEntry,
    InventoryError,
    decoded_records,
    in_inventory_order,
    take_inventory,
)
from cursus.evidence.inventory_json import consumer_entry, inventory_document
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.json import canonical as canonical_json
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.interfaces import Evidence, SegmentRef
from inspect_db.db.record_reader import SqlConnection
from inspect_db.load.scan.cache import ScanResults, decode_rows
from inspect_db.values import from_number

#: The records are stored if the segments of ``__consumer_offsets`` have at most this many bytes.
MAX_LISTED_BYTES: Final = 4 << 20
_RECORDS: Final = "consumer_metadata_records"


def inventory_to_store(
    evidence: Evidence, segments: ScanResults
) -> tuple[bytes | None, str | None]:
    """The document, or the reason why there is none."""
    with_records = segments.internal_bytes <= MAX_LISTED_BYTES
    try:
        inventory = take_inventory(
            evidence, segments.scan_for_inventory(evidence), with_records=with_records
        )
    except InventoryError as error:
        return None, str(error)
    document = inventory_document(inventory)
    if not with_records:
        # Remove the problems and add them again, so that they stay the last member.
        problems = document.pop("problems", None)
        document[_RECORDS] = None
        if problems:
            document["problems"] = problems
    return canonical_json.encode_pretty(document), None


def add_consumer_records(rows: SqlConnection, stored: bytes) -> bytes:
    """Add the consumer records to a stored document that lacks them. Raises ``ValueError``.

    ``rows`` is a connection to the database.
    """
    document = msgspec.json.decode(stored, type=dict[str, Any])
    document[_RECORDS] = [
        msgspec.Raw(canonical_json.encode_compact(consumer_entry(entry)))
        for entry in in_inventory_order(_read_consumer_entries(rows))
    ]
    if not document[_RECORDS]:
        del document[_RECORDS]
    return canonical_json.encode_pretty(document)


def _read_consumer_entries(rows: SqlConnection) -> Iterator[ConsumerEntry]:
    for partition, base, state, data in rows.execute(
        "select s.partition, s.base_offset, s.state, b.data "
        "from segments as s join _batches as b using (file_id) "
        "where s.topic = ? order by s.file_id, b.batch",
        (INTERNAL_TOPIC,),
    ):
        segment_key, deleted = (from_number(partition), from_number(base)), state == "deleted"
        ref = SegmentRef(
            "",
            INTERNAL_TOPIC,
            *segment_key,
            size=0,
            active=False,
            deleted=deleted,
            gaps_allowed=False,
            internal=True,
        )
        batch = decode_rows(ref, data)
        if not batch.reachable or batch.consumers is None:
            continue
        for offset, record in decoded_records(batch.consumers):
            if isinstance(record, ConsumerRecord):
                yield ConsumerEntry(
                    "deleted" if deleted else "active", *segment_key, offset, record
                )
