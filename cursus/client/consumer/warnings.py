"""Build the warnings about records that a consumer or its group will not read.

The consumer logs these texts, and the command line prints them.

Source: docs/groups-and-offsets.md.
"""

from __future__ import annotations

from cursus.client.network.responses import GroupStatus
from cursus.console.shell import quote


def unread_partitions_warning(group: GroupStatus, topic: str, partitions: int) -> str:
    """Name the partitions of a topic that a group does not read, and say how to fix that."""
    first = group.partition_count
    last = partitions - 1
    partition_text = f"partition {last}" if first == last else f"partitions {first} to {last}"
    return (
        f"group {group.group_name} does not read {partition_text} of {topic}, "
        "because a group cannot grow; "
        f"move its consumers to a new group: cursus group register NEW {quote(group.topic_name)} "
        f"&& cursus offset reset NEW --from-group {quote(group.group_name)} --execute"
    )


def offset_beyond_end_warning(
    topic: str, partition: int, offset: int, end: int, group: str | None
) -> str:
    """Explain what happens to a reader whose offset is beyond the end of the log."""
    offset_kind, reader = (
        ("offset", "this consumer") if group is None else ("commit", f"group {group}")
    )
    advice = "" if group is None else "; to read them, use a new group"
    return (
        f"{topic} partition {partition}: {offset_kind} {offset} is beyond the end {end}, "
        f"so {reader} will skip new records below offset {offset}{advice}"
    )
