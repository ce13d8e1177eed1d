"""``/metrics``: all counters, and the current state of the storage.

Gauges are read for each request, so the labels of deleted topics and groups disappear. A thread
writes the page, because it can be large.

Source: docs/spec/broker.md, section 5; docs/spec/README.md, decision 51.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, NamedTuple

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from cursus.broker.membership import Members
from cursus.broker.partition import Key
from cursus.broker.runtime import Runtime
from cursus.broker.storage import Storage
from cursus.formats import timestamps
from cursus.server.clients import Clients
from cursus.server.readiness import Phase, Readiness, free_space
from cursus.server.services import Services
from cursus.server.tally import BUCKETS, Tally

#: Every metric of the broker with its meaning.
METRICS: Final[Mapping[str, str]] = {
    "cursus_broker_ready": "1 when /ready answers 200.",
    "cursus_topic_metadata_restored_topics": "Topics that the last start restored.",
    "cursus_topic_metadata_manifest_load_failure": "1 when the last start refused the manifest "
    "or the topics.",
    "cursus_topic_metadata_orphan_topics": "Directories of topics that the manifest does not name.",
    "cursus_topic_metadata_durability_warning": "1 when the manifest may not survive a power cut.",
    "cursus_topic_metadata_durability_warnings": "Number of such warnings since startup.",
    "cursus_consumer_metadata_recovery_ready": "1 when groups and offsets are restored.",
    "cursus_consumer_metadata_restored_groups": "Groups that the last start restored.",
    "cursus_consumer_metadata_restored_offsets": "Committed offsets that the last start restored.",
    "cursus_consumer_metadata_replayed_records": "Records of the internal topic that were read.",
    "cursus_consumer_metadata_orphan_records": "Records that a newer one has replaced.",
    "cursus_consumer_metadata_corrupt_records": "Malformed records; startup stops at the first.",
    "cursus_transaction_recovery_ready": "1 when the transaction journal is restored.",
    "cursus_broker_topics": "Topics, including the internal one.",
    "cursus_broker_partitions": "Partitions of all topics.",
    "cursus_partition_log_start_offset": "First offset that is kept.",
    "cursus_partition_log_end_offset": "Offset of the next record.",
    "cursus_partition_high_watermark": "Offset up to which consumers can read.",
    "cursus_consumer_group_members": "Members of a group.",
    "cursus_consumer_group_generation": "Generation of a group. Each rebalance increases it.",
    "cursus_consumer_group_assigned_partitions": "Partitions that are assigned to a member.",
    "cursus_consumer_group_coordinator_up": "Always 1, because this broker coordinates all groups.",
    "cursus_consumer_group_last_activity_timestamp_seconds": "Unix time of the last registration, "
    "rebalance or heartbeat, or 0 if there was none since startup.",
    "cursus_consumer_group_last_rebalance_timestamp_seconds": "Unix time of the last rebalance, or "
    "0 if there was none since startup.",
    "cursus_consumer_group_state": "1 for the current state of a group, which is stable or empty.",
    "cursus_consumer_group_committed_offset": "Committed offset, or 0 if there is none.",
    "cursus_consumer_group_lag": "Records after the committed offset.",
    "cursus_consumer_group_offset_out_of_range": "1 when the committed offset is not in the log.",
    "cursus_transactions": "Transactional ids by state.",
    "cursus_transactions_expired": "Expired transactional ids whose epoch is still kept.",
    "cursus_transactions_timed_out": "Transactions that the broker aborted after their time-out.",
    "cursus_transaction_oldest_active_seconds": "Age of the oldest open or committing transaction.",
    "cursus_transaction_retained_bytes": "Size of the last state of all transactional ids.",
    "cursus_streams_active": "Streams that are open.",
    "cursus_storage_filesystem_free_bytes": "Free bytes of the disk with the log directory.",
    "cursus_storage_filesystem_headroom_ready": "1 while there is enough free space for writes.",
    "cursus_distribution_enabled": "Always 0, because this broker is not part of a cluster.",
    "cursus_broker_client_connections": "Connections since startup.",
    "cursus_broker_client_connections_active": "Connections that are open.",
    "cursus_broker_commands": "Commands that were answered.",
    "cursus_broker_command_errors": "Commands that were refused, by the code of the error.",
    "cursus_broker_command_duration_seconds": "Time from a request to its answer.",
    "cursus_broker_publish_acknowledgements": "Answers to PUBLISH, by acks.",
    "cursus_broker_client_response_write_failures": "Answers that could not be sent.",
    "cursus_broker_requests_inflight": "Requests that are being received.",
    "cursus_broker_request_bytes_inflight": "Memory for requests, in bytes.",
    "cursus_broker_request_admission_waiters": "Connections whose request is delayed by a limit.",
    "cursus_broker_request_admission_rejections": "Requests that exceed the limit on their own.",
    "broker_messages_processed": "Records that were accepted.",
    "cursus_wire_protocol_failures": "Connections that broke the protocol.",
    "cursus_wire_decompression_rejections": "Payloads that could not be decompressed.",
}
_OF_MEMBERS: Final[Mapping[str, Callable[[Members], float]]] = {
    "members": lambda group: len(group.by_id),
    "generation": lambda group: group.generation,
    "assigned_partitions": lambda group: group.partitions if group.by_id else 0,
    "coordinator_up": lambda _: 1,
    "last_activity_timestamp_seconds": lambda group: _unix_seconds(group.last_activity),
    "last_rebalance_timestamp_seconds": lambda group: _unix_seconds(group.rebalanced),
}
_STATES: Final = ("open", "committing", "committed", "aborted")


def _gauge(name: str, labels: Iterable[str] = ()) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, METRICS[name], labels=list(labels))


def _counter(name: str, labels: Iterable[str] = ()) -> CounterMetricFamily:
    return CounterMetricFamily(name, METRICS[name], labels=list(labels))


def _number(name: str, value: float) -> GaugeMetricFamily:
    found = _gauge(name)
    found.add_metric([], value)
    return found


def _total(name: str, value: float) -> CounterMetricFamily:
    found = _counter(name)
    found.add_metric([], value)
    return found


#: Log start, high watermark and next offset of each partition.
Offsets = Mapping[Key, tuple[int, int, int]]


async def offsets_of(storage: Storage) -> Offsets:
    """Return the offsets of every partition.

    There can be many partitions, so this function pauses regularly to let other tasks run.
    """
    found = {}
    for number, key in enumerate(list(storage.topics.declared())):
        found[key] = storage.topics.offsets(key)
        if not number % 1000:
            await asyncio.sleep(0)
    return found


def collect(
    readiness: Readiness, runtime: Runtime, clients: Clients | None, offsets: Offsets
) -> Iterator[Metric]:
    """Yield the current values of all metrics except those of committed offsets."""
    yield _number("cursus_broker_ready", readiness.ready)
    yield from _recovery(readiness, runtime)
    yield _number("cursus_distribution_enabled", 0)
    if runtime.storage is not None:
        yield from _storage(runtime.storage, offsets)
    if readiness.services is not None:
        free, minimum = free_space(readiness.services)
        yield _number("cursus_storage_filesystem_free_bytes", free)
        yield _number("cursus_storage_filesystem_headroom_ready", free >= minimum)
        yield _number("cursus_streams_active", len(readiness.services.streams))
        yield from _members(readiness.services)
    if clients is not None:
        yield from _traffic(clients.tally, clients)


def _recovery(readiness: Readiness, runtime: Runtime) -> Iterator[Metric]:
    plan, found = runtime.plan, readiness.diagnostics
    failed_at = found.step if found is not None else 0
    topics = failed_at in {1, 2}
    restored = 0 if topics else len(plan.manifest.definitions or ())
    yield _number("cursus_topic_metadata_restored_topics", restored)
    yield _number("cursus_topic_metadata_manifest_load_failure", topics)
    readable = plan.manifest.definitions is not None
    orphans = len(plan.topics.undeclared) if readable else 0
    yield _number("cursus_topic_metadata_orphan_topics", orphans)
    if topics:
        return
    status = plan.consumers.status
    phase = status.phase if failed_at == 3 or not failed_at else "ready"
    ready = _gauge("cursus_consumer_metadata_recovery_ready", ["phase"])
    ready.add_metric([phase], failed_at != 3 and status.ready)
    yield ready
    for name in (
        "restored_groups",
        "restored_offsets",
        "replayed_records",
        "orphan_records",
        "corrupt_records",
    ):
        yield _number(f"cursus_consumer_metadata_{name}", getattr(status, name))
    yield _number("cursus_transaction_recovery_ready", readiness.phase is Phase.SERVING)


def _storage(storage: Storage, offsets: Offsets) -> Iterator[Metric]:
    definitions, manifest = storage.topics.definitions, storage.lifecycle.manifest
    yield _number("cursus_broker_topics", len(definitions))
    yield _number("cursus_broker_partitions", sum(d.partitions for d in definitions.values()))
    warning = manifest.durability_warning is not None
    yield _number("cursus_topic_metadata_durability_warning", warning)
    yield _total("cursus_topic_metadata_durability_warnings", manifest.durability_warnings)
    labels = ["topic", "partition"]
    start = _gauge("cursus_partition_log_start_offset", labels)
    end = _gauge("cursus_partition_log_end_offset", labels)
    high = _gauge("cursus_partition_high_watermark", labels)
    for (topic, partition), (first, durable, following) in offsets.items():
        values = [topic, str(partition)]
        start.add_metric(values, first)
        high.add_metric(values, durable)
        end.add_metric(values, following)
    yield from (start, end, high)
    yield from _transactions(storage)


def _transactions(storage: Storage) -> Iterator[Metric]:
    journal, now = storage.transactions.journal, storage.machine.moment()
    transactions = _gauge("cursus_transactions", ["state"])
    states = [s.state for s in journal.states.values() if not s.expired]
    for state in _STATES:
        transactions.add_metric([state], states.count(state))
    yield transactions
    yield _number("cursus_transactions_expired", len(journal.states) - len(states))
    yield _total("cursus_transactions_timed_out", storage.coordinator.timed_out)
    oldest = min([now, *(state.created_at for state in journal.unfinished())])
    yield _number("cursus_transaction_oldest_active_seconds", (now - oldest) / 1e9)
    yield _number("cursus_transaction_retained_bytes", journal.live_bytes)


def _members(services: Services) -> Iterator[Metric]:
    groups = {
        (group.topic, name): services.members.of(group)
        for name, group in services.storage.groups.states.items()
    }
    for name, value in _OF_MEMBERS.items():
        gauge = _gauge(f"cursus_consumer_group_{name}", ["topic", "group"])
        for labels, members in groups.items():
            gauge.add_metric(labels, value(members))
        yield gauge
    state = _gauge("cursus_consumer_group_state", ["topic", "group", "state"])
    for labels, members in groups.items():
        state.add_metric([*labels, "stable"], bool(members.by_id))
        state.add_metric([*labels, "empty"], not members.by_id)
    yield state


def _unix_seconds(moment: int) -> float:
    return (moment - timestamps.from_unix_ns(0)) / 1e9 if moment else 0


class _Commits(NamedTuple):
    """A copy of the offsets of a group. The first ``partitions`` have a lag without a commit."""

    group: str
    topic: str
    partitions: int
    offsets: dict[int, int]


def _commits(storage: Storage) -> Iterator[_Commits]:
    for name, group in storage.groups.states.items():
        own = storage.topics.definitions.get(group.topic)
        for topic, offsets in {group.topic: {}, **group.offsets}.items():
            yield _Commits(name, topic, own.partitions if own else 0, dict(offsets))


def _groups(commits: Iterable[_Commits], logs: Offsets) -> Iterator[Metric]:
    """Runs in the thread that writes the page, because it can create millions of samples."""
    labels = ["group", "topic", "partition"]
    committed = _gauge("cursus_consumer_group_committed_offset", labels)
    lag = _gauge("cursus_consumer_group_lag", labels)
    outside = _gauge("cursus_consumer_group_offset_out_of_range", labels)
    for name, topic, partitions, offsets in commits:
        for number, offset in (dict.fromkeys(range(partitions), 0) | offsets).items():
            values = [name, topic, str(number)]
            committed.add_metric(values, offset)
            if (topic, number) in logs:
                first, durable, _ = logs[topic, number]
                lag.add_metric(values, max(durable - offset, 0))
                outside.add_metric(values, not first <= offset <= durable)
    yield from (committed, lag, outside)


def _traffic(tally: Tally, clients: Clients) -> Iterator[Metric]:
    yield _total("cursus_broker_client_connections", tally.connections)
    yield _number("cursus_broker_client_connections_active", len(clients))
    commands = _counter("cursus_broker_commands", ["command", "result"])
    errors = _counter("cursus_broker_command_errors", ["command", "code"])
    for (command, code), count in sorted(tally.commands.items()):
        if code:
            errors.add_metric([command.name, code], count)
    for command, found in sorted(tally.durations.items()):
        good = tally.commands[command, ""]
        commands.add_metric([command.name, "ok"], good)
        commands.add_metric([command.name, "error"], sum(found.counts) - good)
    yield from (commands, errors)
    durations = HistogramMetricFamily(
        "cursus_broker_command_duration_seconds",
        METRICS["cursus_broker_command_duration_seconds"],
        labels=["command"],
    )
    for command, found in sorted(tally.durations.items()):
        seen, buckets = 0, []
        for end, count in zip((*BUCKETS, float("inf")), found.counts, strict=True):
            seen += count
            buckets.append(("+Inf" if end == float("inf") else str(end), float(seen)))
        durations.add_metric([command.name], buckets, found.sum)
    yield durations
    yield _by_label("cursus_broker_client_response_write_failures", "reason", tally.write_failures)
    yield _by_label("cursus_wire_protocol_failures", "reason", tally.protocol_failures)
    rejected = tally.protocol_failures["decompression_rejected"]
    yield _by_label("cursus_wire_decompression_rejections", "reason", {"invalid_payload": rejected})
    acknowledged = _counter("cursus_broker_publish_acknowledgements", ["ack_mode", "result"])
    for values, count in sorted(tally.acknowledged.items()):
        acknowledged.add_metric(list(values), count)
    yield acknowledged
    yield _total("broker_messages_processed", tally.records)
    admission = clients.admission
    yield _number("cursus_broker_requests_inflight", admission.requests)
    yield _number("cursus_broker_request_bytes_inflight", admission.bytes)
    yield _number("cursus_broker_request_admission_waiters", admission.waiting)
    rejections = {"bytes": admission.rejected}
    yield _by_label("cursus_broker_request_admission_rejections", "reason", rejections)


def _by_label(name: str, label: str, counts: Mapping[str, int]) -> CounterMetricFamily:
    found = _counter(name, [label])
    for value, count in sorted(counts.items()):
        found.add_metric([value], count)
    return found


class _Collected:
    """Passes the metrics to the encoder, which calls :meth:`collect`."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        """Return the metrics."""
        return self._metrics


def application(
    readiness: Readiness, runtime: Runtime, clients: Callable[[], Clients | None]
) -> Starlette:
    """Create the application with the metrics page. Every other path returns 404."""

    async def metrics(request: Request) -> Response:
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        storage = runtime.storage
        offsets = await offsets_of(storage) if storage is not None else {}
        found: Iterable[Metric] = list(collect(readiness, runtime, clients(), offsets))
        if storage is not None:
            found = chain(found, _groups(list(_commits(storage)), offsets))
        body = await run_in_threadpool(encode, _Collected(found))
        return Response(body, headers={"Content-Type": content_type})

    return Starlette(routes=[Route("/metrics", metrics)])
