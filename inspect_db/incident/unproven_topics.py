"""Ask the operator about topics whose lost records a backup may have, although no file proves it.

A log that has lost every segment of its backup shares no record with it. Without a group, nothing
then shows whether the topic was deleted and created again, but its owner knows.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from cursus.console.terminal import format_quantity
from cursus.replay.finding_limits import format_names
from inspect_db.bootstrap.steps import quote
from inspect_db.check.steps import PlannedStep
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.backups.leftovers import Leftover
from inspect_db.salvage.leftover_search import list_leftovers


def find_leftovers(directory: DirectorySalvage, topics: Collection[str]) -> dict[str, Leftover]:
    """Return the records of these topics that wait for a confirmation, from the newest backup."""
    leftovers = list_leftovers(directory, after_filling=True, read_logs=False) if topics else ()
    oldest_first = sorted(leftovers, key=lambda item: item.backup.recency)
    return {it.topic: it for it in oldest_first if it.needs_confirmation and it.topic in topics}


def ask_for_confirmation(
    leftovers: Mapping[str, Leftover], context: CommandContext
) -> Iterator[PlannedStep]:
    """Name the records, and the command that leads to a recovery with them."""
    if not leftovers:
        return
    topics = sorted(leftovers)
    records = format_quantity(sum(item.records or 0 for item in leftovers.values()), "record")
    labels = {item.backup.label for item in leftovers.values()}
    source = f"{labels.pop()} has" if len(labels) == 1 else "The backups have"
    subject = "one of these topics" if len(topics) > 1 else "the topic"
    confirmed = replace(context, same_topics=[*context.same_topics, *topics])
    command = f"inspect-db verdict {quote(context.log_dir)}{confirmed.format_input_options()}"
    step = PlannedStep("search", "Decide on records that these steps would leave in a backup.")
    yield step.with_notes(
        "after",
        f"{source} {records} from before the start of {format_names(topics)}.",
        f"No file shows whether {subject} was deleted and created again after a backup, so ask "
        "the application's team.",
        "If it was not, run this command and follow its steps instead, which put the records back "
        f"in their order: `{command}`.",
        "Go on with the steps below only if it was, because they leave these records out.",
    )
