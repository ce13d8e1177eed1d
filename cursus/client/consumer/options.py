"""Check the arguments of a consumer, before it has any effect."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from inspect import iscoroutinefunction
from typing import Any, Literal

from cursus.client import arguments
from cursus.client.consumer.fetcher import Reset
from cursus.client.refusal_text import GROUP_PER_TOPIC
from cursus.formats.arguments import (
    ArgumentError,
    argument_error,
    read_duration,
    read_flag,
    read_word,
    to_flag,
    to_number,
    to_word,
)

Start = Literal["earliest", "latest"]
#: Called with the revoked and the gained partitions.
OnRebalance = Callable[[Sequence[int], Sequence[int]], object]
#: The ``start`` of the cursus-client classes. A new group begins at offset 0, and follows ``reset``
#: if that offset is gone.
OFFSET_ZERO = sentinel("OFFSET_ZERO")


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The arguments of :class:`cursus.client.Consumer`, each in one form.

    The names are the texts that the broker knows, even if the program has given bytes or a number.
    """

    topic: str
    group: str | None
    partitions: tuple[int, ...] | None
    start: Start | int | Mapping[int, int] | OFFSET_ZERO
    until_end: bool
    reset: Reset
    committed_only: bool
    push: bool
    #: The seconds between automatic commits, or ``None`` if there are none.
    commit: float | None
    heartbeat: float
    on_rebalance: OnRebalance | None
    handover_timeout: float


def read_options(
    topic: Any,
    *,
    group: Any,
    partitions: Any,
    start: Any,
    until: Any,
    reset: Any,
    committed_only: Any,
    push: Any,
    commit: Any,
    heartbeat: Any,
    on_rebalance: Any,
    handover_timeout: Any,
) -> Options:
    """Return what the arguments mean. Raises ``ArgumentError``."""
    if isinstance(topic, list | tuple | set) and len(topic) > 1:
        raise argument_error("topic", topic, "one name", f"to read several, {GROUP_PER_TOPIC}")
    topic = arguments.read_topic(topic)
    options = Options(
        topic=topic,
        group=arguments.read_optional(arguments.read_name, "group", group),
        partitions=None if partitions is None else arguments.read_partitions(partitions),
        start=_read_start(start, topic),
        until_end=_read_until(until),
        reset=_read_reset(reset),
        committed_only=read_flag("committed_only", committed_only, default=True),
        push=read_flag("push", push, default=False),
        commit=_read_commit(commit),
        heartbeat=read_duration("heartbeat", heartbeat, 3.0, positive=True),
        on_rebalance=_read_on_rebalance(on_rebalance),
        handover_timeout=read_duration("handover_timeout", handover_timeout, 10.0),
    )
    if isinstance(partitions, Mapping) and not isinstance(options.start, Mapping):
        advice = "pass the offsets of the partitions as start"
        raise argument_error("partitions", partitions, "a list such as [0, 1]", advice)
    _refuse_contradictions(options)
    return options


def _refuse_contradictions(options: Options) -> None:
    if options.push and options.until_end:
        raise ArgumentError('a stream of the broker has no end; leave out push or until="end"')
    if options.group is None:
        if options.on_rebalance is not None:
            raise ArgumentError("on_rebalance needs a group; pass group, or leave it out")
    elif options.partitions is not None:
        raise ArgumentError(
            "a member of a group gets its partitions from the broker; leave out partitions or group"
        )
    elif isinstance(options.start, int | Mapping):
        raise ArgumentError(
            'with a group, start must be "earliest" or "latest", because a group continues at its '
            "committed offsets; leave out group to read from an offset, or leave out start and "
            "move the group with `cursus offset reset`"
        )


def _read_start(start: Any, topic: str) -> Any:
    if start is OFFSET_ZERO:
        return start
    if hasattr(start, "items"):
        return arguments.read_by_partition("start", start, topic, _read_position)
    return _read_position("start", start)


def _read_position(name: str, value: Any) -> Any:
    """Return ``"earliest"``, ``"latest"`` or an offset."""
    match to_number(to_word(value, ("earliest", "latest"))):
        case None:
            return "earliest"
        case str("earliest" | "latest" as word):
            return word
        case int(offset) if offset >= 0 and not isinstance(offset, bool):
            return offset
    advice = "to begin at a time, pass start=client.offsets_since(topic, time)"
    raise argument_error(name, value, '"earliest", "latest" or an offset from 0 upwards', advice)


def _read_until(until: Any) -> bool:
    """Return whether the consumer stops at the end of the log."""
    match to_word(until, ["end"]):
        case "end":
            return True
        case None | False | "":
            return False
    raise argument_error("until", until, '"end" or None')


def _read_reset(reset: Any) -> Any:
    if reset is None:
        return "earliest"
    if to_word(reset, ["none"]) == "none":  # Kafka's name
        return "error"
    return read_word("reset", reset, ("earliest", "latest", "error"))


def _read_commit(commit: Any) -> float | None:
    """Return the seconds between automatic commits, or ``None`` for no such commits."""
    number = to_number(commit)
    # Both can mean "never" as well as "at once".
    if number == -1 or (isinstance(commit, str) and number == 0):
        raise argument_error("commit", commit, "False for no commits, or a number of seconds")
    if type(number) is not int:  # 0 and 1 are seconds
        match to_flag(to_word(commit, ("none", "null"))):
            case True:
                return 1.0  # so that a crash repeats few records
            case False | None | "none" | "null":
                return None
    return float(read_duration("commit", commit))


def _read_on_rebalance(function: Any) -> Any:
    if not (function is None or callable(function)):
        raise argument_error("on_rebalance", function, "a regular function of (revoked, gained)")
    if iscoroutinefunction(function):
        raise ArgumentError("on_rebalance is never awaited; define it with def, not async def")
    return function
