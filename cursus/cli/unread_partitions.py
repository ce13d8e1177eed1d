"""Warn about partitions that a group does not read.

The number of partitions of a group never changes, so a group does not read the partitions that are
added to its topic later.

Source: docs/groups-and-offsets.md, "Add partitions to a topic".
"""

from cursus.cli.group_status import fetch_groups
from cursus.cli.output import print_message
from cursus.formats.topic_pattern import topic_matches
lazy from cursus.client import Client, PermissionDenied
lazy from cursus.client.consumer.warnings import unread_partitions_warning


async def warn_of_unread_partitions(client: Client, topic: str, partitions: int) -> bool:
    """Warn about each group that reads fewer than this many partitions of a topic.

    Return False if there are none.
    """
    try:
        names = await client.groups()
    except PermissionDenied:
        print_message(
            "warning: this client may not list the groups; "
            f"a group does not read partitions that were added to {topic} after its creation"
        )
        return True
    warned = False
    for group in await fetch_groups(client, names):
        if topic_matches(group.topic_name, topic) and group.partition_count < partitions:
            print_message(f"warning: {unread_partitions_warning(group, topic, partitions)}")
            warned = True
    return warned
