"""The warnings about records that a consumer or its group does not read.

Source: docs/groups-and-offsets.md.
"""

from __future__ import annotations

from cursus.client.network.responses import GroupStatus
from cursus.console.shell import quote


def unread_partitions(group: GroupStatus, topic: str, partitions: int) -> str:
    """Name the partitions of a topic that a group does not read, and the way out."""
    first, last = group.partition_count, partitions - 1
    which = f"partition {last}" if first == last else f"partitions {first} to {last}"
    return (
        f"group {group.group_name} does not read {which} of {topic}, because a group cannot grow; "
        f"move its consumers to a new group: cursus group register NEW {quote(group.topic_name)} "
        f"&& cursus offset reset NEW --from-group {quote(group.group_name)} --execute"
    )


def beyond_the_end(topic: str, partition: int, offset: int, end: int, group: str | None) -> str:
    """Explain what happens to a reader whose offset is beyond the end of the log."""
    what, who = ("offset", "this consumer") if group is None else ("commit", f"group {group}")
    way_out = "" if group is None else "; to read them, use a new group"
    return (
        f"{topic} partition {partition}: {what} {offset} is beyond the end {end}, "
        f"so {who} will skip new records below offset {offset}{way_out}"
    )
