"""What the columns of type ``ANY`` contain. :mod:`inspect_db.values` describes the stored forms.

SQLite does not know the type of such a column, nor of a computed column of a view. A column that
is not listed here contains unsigned 64-bit numbers.
"""

from __future__ import annotations

from typing import Final

#: Text. Names from a log directory can contain bytes that are not UTF-8.
NAMES: Final = frozenset(
    {
        *("auth_policy", "cleanup_policy", "control_type", "event_id", "event_type", "failure"),
        *("group_name", "instance_id", "inventory_error", "log_dir", "marker", "member", "message"),
        *("named_topic", "part", "partitioner", "path", "payload_digest", "problem", "producer"),
        *("state", "topic", "transaction_marker", "transaction_state", "transactional_id", "type"),
        *("aggregate", "text", "who", "without_it"),
    }
)
#: Text that the build chooses.
WORDS: Final = frozenset({"disposition", "kind", "later_format", "place"})
#: Any bytes that a client has sent.
BYTES: Final = frozenset({"control_key", "control_value", "key", "metadata", "payload"})
#: Signed 64-bit numbers.
SIGNED: Final = frozenset(
    {
        *("append_time_ms", "checkpoint_epoch", "coordinator_epoch", "effective_epoch"),
        *("generation", "leader_epoch", "log_epoch", "named_partition", "partition"),
        *("producer_epoch", "retention_bytes", "retention_hours"),
        *("bytes", "files", "record_count", "refuses", "size", "snapshots"),
        *("unreachable", "unread"),
    }
)
#: Numbers that can leave both 64-bit ranges.
WIDE: Final = frozenset({"change", "ctime_ns", "difference", "mtime_ns", "next_epoch"})
