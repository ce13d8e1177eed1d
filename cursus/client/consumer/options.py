"""Check the arguments of a consumer, before it has any effect."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from cursus.client import arguments
from cursus.client.consumer.fetcher import Reset
from cursus.client.network.requests import format_field
from cursus.formats.arguments import argument_error, read_flag, warn, warn_unused

log = logging.getLogger("cursus.client")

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
    """Return what the arguments mean. Raises ``ValueError``."""
    if group is not None and partitions is not None:
        raise ValueError("a member of a group gets its partitions from the broker")
    if group is None:
        arguments.check_start(start)
        if on_rebalance is not None:
            warn_unused("on_rebalance", "without a group")
    else:
        if start not in ("earliest", "latest", None, OFFSET_ZERO):
            log.warning("group %s begins at its committed offsets, not at start=%r", group, start)
        if not (on_rebalance is None or callable(on_rebalance)):
            raise argument_error("on_rebalance", on_rebalance, "a function")
        if isinstance(group, bool):
            warn("group", group, "a name or None", f'the group is named "{group}"'.lower())
        commit = arguments.read_commit(commit, 5.0)
        heartbeat = arguments.read_interval("heartbeat", heartbeat, 3.0)
        seconds = arguments.read_interval("handover_timeout", handover_timeout, 10.0)
        handover_timeout = seconds if seconds > 0 else 0
    push, reset = read_flag("push", push), arguments.read_reset(reset)
    if push and until:
        raise ValueError("a stream of the broker has no end; read until the end without push")
    return Options(
        topic=format_field(arguments.read_topic(topic)),
        group=None if group is None else format_field(group),
        partitions=None if partitions is None else arguments.read_partitions(partitions),
        start=start,
        until_end=arguments.read_until(until),
        reset=reset,
        committed_only=arguments.read_committed_only(committed_only),
        push=push,
        commit=commit,
        heartbeat=heartbeat,
        on_rebalance=on_rebalance,
        handover_timeout=handover_timeout,
    )
