"""Build the messages about records that a consumer or its group will not read.

The consumer logs or raises these texts, and the command line prints them.

Source: docs/client-reference.md.
"""

from collections.abc import Sequence
from typing import Final

from cursus.client.network.responses import GroupStatus
from cursus.client.refusal_text import GROUP_PER_TOPIC
from cursus.console.shell import quote_operands, quote_option
from cursus.formats.topic_pattern import is_pattern

HANDOVER_ADVICE: Final = (
    ". The application did not finish or commit them within handover_timeout, so raise that "
    "option of the consumer, or take fewer records at a time with max_records"
)


def unread_partitions_warning(group: GroupStatus, topic: str, partitions: int) -> str:
    """Name the partitions of a topic that a group does not read, and say how to fix that."""
    first = group.partition_count
    last = partitions - 1
    partition_text = f"partition {last}" if first == last else f"partitions {first} to {last}"
    if is_pattern(group.topic_name):
        reason = "a group on a pattern cannot grow; for each topic,"
    else:
        reason = "the broker has not let the group grow; use a broker of 0.34.0 or later, or"
    return (
        f"group {group.group_name} does not read {partition_text} of {topic}, because {reason} "
        f"move its consumers to a new group: {_format_move(group, topic, 'NEW')}"
    )


def _format_move(group: GroupStatus, topic: str, new_group: str) -> str:
    """Return the commands that continue one topic of a group in a new group."""
    return (
        f"cursus group register {quote_operands(new_group, topic)} && cursus offset reset "
        f"{quote_option('--from-group', group.group_name)} {quote_option('--topic', topic)} "
        f"--execute {quote_operands(new_group)}"
    )


def describe_other_members(group: str | None, topic: str, held: Sequence[int]) -> str:
    """Say which partitions are assigned to other members of a consumer's group."""
    which = f"partition{'s' if len(held) > 1 else ''} {', '.join(map(str, held))}"
    return f"other members of group {group} hold {which} of {topic}"


def moved_partitions_warning(
    group: str | None, topic: str, partitions: Sequence[int], has_timed_out: bool
) -> str:
    """Say that another member repeats records, and what to change if a handover has timed out."""
    return (
        f"group {group} of {topic}: partitions {partitions} have moved to another member, which "
        "gets their uncommitted records again. This consumer can no longer commit them"
        f"{HANDOVER_ADVICE if has_timed_out else ''}"
    )


def describe_pattern_group(group: GroupStatus, topic: str) -> str:
    """Say why a consumer refuses a group on a pattern, and how to leave it with its offsets."""
    new_group = f"{group.group_name}.{topic}"  # people run the command of each topic as it is
    return (
        f"cannot join group {group.group_name}, because it is on the pattern {group.topic_name} "
        f"and a consumer reads only {topic}. Members that read different topics would divide the "
        "partition numbers, and nobody would read the rest of each topic. Instead, "
        f"{GROUP_PER_TOPIC}. To continue {topic} in the new group {new_group}, "
        f"stop the members and run: {_format_move(group, topic, new_group)}"
    )


def offset_beyond_end_warning(topic: str, partition: int, commit: int, end: int, group: str) -> str:
    """Explain what happens to a group whose commit is beyond the end of the log."""
    return (
        f"{topic} partition {partition}: commit {commit} is beyond the end {end}, so group {group} "
        f"will skip new records below offset {commit}; to read them, use a new group"
    )
