"""Settings for the topics that the salvage has no definition of."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec import structs

from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.formats.recovery.expectations import ExpectedTopic
from cursus.formats.recovery.salvage_report import Report
from inspect_db import sources
from inspect_db.bootstrap.definitions import expectations_of
from inspect_db.failure import Failure


def guesses(
    source: sources.Source, report: Report, names: Collection[str]
) -> Iterator[ExpectedTopic]:
    """What file names and a damaged manifest still show about the topics ``names``.

    A topic of which they show nothing is left out, so that it gets the broker's defaults.
    """
    if not names:
        return
    try:
        with LogDirectory.at(source.files()) as evidence:
            topics = expectations_of(evidence, [], with_groups=False).topics
    except LogDirectoryError as error:
        raise Failure.of(error) from None
    shown = {item.topic: item for item in topics}
    counts = {item.topic: item.partition + 1 for item in report.partitions}
    with_snapshots = {item.topic for item in report.partitions if item.snapshots}
    for name in sorted(names):
        found = shown.get(name, ExpectedTopic(name, 1))
        found = structs.replace(
            found,
            partitions=max(found.partitions, counts.get(name, 1)),
            event_sourcing=found.event_sourcing or name in with_snapshots,
        )
        if found != ExpectedTopic(name, found.partitions):
            yield found
