"""Report problems of consumer groups that do not belong to a single record.

``consumer_groups`` calls these checks after it has replayed ``__consumer_offsets``. None of the
findings prevents startup.

A *finding* is a reported problem or fact. A *registration* is the record that creates a group, and
gives it a new *epoch*. The *manifest* declares the topics.

Source: docs/spec/consumer-metadata.md, section 6.
"""

from collections.abc import Iterable, Iterator, Mapping

from cursus.catalogue.findings import Finding, finding
from cursus.console.terminal import format_quantity
from cursus.formats.consumer_offsets.records import quote_name
from cursus.layout import INTERNAL_TOPIC, name_sort_key
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.verdicts import CONSUMERS_STEP

#: Log start and log end of each partition that the broker can open.
Bounds = Mapping[tuple[str, int], tuple[int, int]]


def check_log_starts(first_offsets: Mapping[int, int]) -> Iterator[Finding]:
    """Report partitions of the internal topic that do not begin at offset 0."""
    for partition, offset in sorted(first_offsets.items()):
        if offset > 0:
            yield _make_finding(
                "log_starts_at",
                f"partition {partition} begins at offset {offset}",
                partition=partition,
                offset=offset,
            )


def report_orphan_offsets(
    orphans: Iterable[tuple[str, str]], next_epochs: Mapping[str, int]
) -> Iterator[Finding]:
    """Report committed offsets of groups without a registration.

    ``orphans`` contains pairs of group and topic. ``next_epochs`` contains the lowest epoch that
    each group has never used.
    """
    for name, topic in sorted(orphans, key=lambda pair: tuple(map(name_sort_key, pair))):
        yield _make_finding(
            "offsets_without_registration",
            f"group {quote_name(name)} has committed offsets for topic {quote_name(topic)} but no "
            "registration, so the broker does not load the group when it starts. If the group is "
            f"registered again below epoch {next_epochs[name]}, these old offsets return",
            group=name,
            topic=topic,
            floor=next_epochs[name],
        )


def check_group(
    group: GroupState, declared: Mapping[str, int] | None, bounds: Bounds
) -> Iterator[Finding]:
    """Compare a group with the manifest and the logs.

    ``declared`` contains the number of partitions of each topic.
    """
    # A group can subscribe to a pattern, which names no single topic.
    if declared is not None and "*" not in group.topic and "?" not in group.topic:
        yield from _check_topic(group, declared.get(group.topic))
    for topic in sorted(group.offsets, key=name_sort_key):
        offsets = group.offsets[topic]
        for partition in sorted(offsets):
            offset = offsets[partition]
            start, end = bounds.get((topic, partition), (offset, offset))
            if start <= offset <= end:
                continue
            yield _make_finding(
                "committed_offset_out_of_range",
                f"group {quote_name(group.name)} committed offset {offset} in partition "
                f"{partition} of topic {quote_name(topic)}, whose log "
                + (f"begins at {start}" if offset < start else f"ends at {end}"),
                group=group.name,
                topic=topic,
                partition=partition,
                offset=offset,
                log_start=start,
                log_end=end,
            )


def _check_topic(group: GroupState, count: int | None) -> Iterator[Finding]:
    """Compare a group with the partition ``count`` of its topic; ``None`` if it is undeclared."""
    if count is None:
        yield _make_finding(
            "group_topic_missing",
            f"group {quote_name(group.name)} consumes topic {quote_name(group.topic)}, which the "
            "manifest does not declare",
            group=group.name,
            topic=group.topic,
        )
    elif count != group.partition_count:
        yield _make_finding(
            "group_partition_count_differs",
            f"group {quote_name(group.name)} was registered for "
            f"{format_quantity(group.partition_count, 'partition')} "
            f"of topic {quote_name(group.topic)}, "
            f"which now has {count:,}",
            group=group.name,
            topic=group.topic,
            registered=group.partition_count,
            declared=count,
        )


def _make_finding(code: str, text: str, **facts: object) -> Finding:
    return finding(code, INTERNAL_TOPIC, message=text, step=CONSUMERS_STEP, **facts)  # type: ignore[arg-type]
