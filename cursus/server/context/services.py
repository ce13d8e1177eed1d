"""The objects that command handlers use: the storage, and the state of the server."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Literal, Protocol

from cursus.broker.coordinator.group_membership import Membership
from cursus.broker.storage import Storage
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.server.context.admission import ResponseBudget
from cursus.server.context.auth import Access, Security, may_use
from cursus.server.context.counters import Counters
from cursus.server.context.responses import refuse
from cursus.server.context.session import Session
from cursus.server.context.time_searcher import TimeSearcher
from cursus.server.context.warnings import GroupWarnings, RequestWarnings
from cursus.settings.table import Config
from cursus.storage.disk.executor import Executor, run_job
from cursus.storage.errors import StoreError
from cursus.storage.log.partition_log import PartitionLog


class OpenStream(Protocol):
    """The part of a stream that other modules use."""

    def stop(self, reason: str) -> None: ...


class Services:
    """The objects that all command handlers share.

    ``executor`` runs functions that would block the event loop. ``random`` is used to create member
    names.
    """

    def __init__(
        self,
        config: Config,
        storage: Storage,
        loop: asyncio.AbstractEventLoop,
        executor: Executor,
        random: Random,
    ) -> None:
        self.config = config
        self.storage = storage
        self.loop = loop
        self._executor = executor
        self.security = Security(config)
        #: The memory budget for responses that have not been sent yet.
        self.response_budget = ResponseBudget(config.max_inflight_response_bytes)
        #: Host and port that clients use to connect to this broker.
        self.address = config.advertised_address
        self.counters = Counters()
        self.group_warnings = GroupWarnings(storage, loop.time)
        self.request_warnings = RequestWarnings(loop.time)
        machine = storage.machine
        session_timeout_ns = config.consumer_session_timeout_ms * 1_000_000
        # The members of all consumer groups. ``ticks_ns`` is the monotonic clock, and ``moment`` is
        # the wall clock for timestamps.
        self.members = Membership(
            storage.groups, machine.ticks_ns, machine.moment, random, session_timeout_ns
        )
        # Operations on topics ask this callback how many members a group has.
        storage.lifecycle.group_steps.count_members = self.members.count
        storage.lifecycle.group_steps.on_growth = self.members.assign_added_partitions
        #: Round-robin counters by topic name. They select the partition for the next record.
        self.partition_counters: Counter[str] = Counter()
        #: Round-robin counters by pattern, partition and group. They select the topic that a
        #: CONSUME reads first.
        self.pattern_counters: dict[tuple[str, int, str], int] = {}
        #: Open streams by topic, partition and group.
        self.streams: dict[tuple[str, int, str], OpenStream] = {}
        self.time_searcher = TimeSearcher()
        self._lifecycle_operations: dict[str, Literal["delete", "truncate"]] = {}

    async def run_in_thread[T](self, job: Callable[[], T]) -> T:
        """Run a function in a thread, so that it does not block the event loop."""
        result: T = await run_job(self._executor, self.loop, job)
        return result

    # -- topics ----------------------------------------------------------------------------

    def has_topic(self, topic: str) -> bool:
        """Does a topic have a definition, even if it cannot be used now?"""
        return topic in self.storage.topics.definitions

    def refuse_if_unavailable(self, topic: str) -> None:
        """Refuse a command if its topic is being deleted or truncated."""
        try:
            # The storage marks a topic while it is unavailable.
            self.storage.topics.refuse_if_marked(topic)
        except StoreError as error:
            if error.code == "storage_closed":
                raise
            operation = self._lifecycle_operations.get(topic, "truncate")
            raise refuse("topic_lifecycle_pending", topic=topic, operation=operation) from error

    def require_topic(self, topic: str) -> TopicDefinition:
        """Return the definition of a topic, or refuse the command with ``topic_not_found``."""
        definition = self.storage.topics.definitions.get(topic)
        if definition is None:
            raise refuse("topic_not_found", topic=topic)
        return definition

    def require_readable_topic(self, topic: str, session: Session) -> TopicDefinition:
        """Return the definition of a topic.

        Refuse the command if the sender may not read the topic.
        """
        definition = self.require_topic(topic)
        require_access(definition, session, "read")
        return definition

    def partition_logs(self, definition: TopicDefinition) -> Iterator[PartitionLog]:
        """The logs of a topic, by partition."""
        for partition in range(definition.partitions):
            yield self.storage.topics.partition(definition.name, partition).log

    @contextmanager
    def lifecycle_operation(
        self, topic: str, operation: Literal["delete", "truncate"]
    ) -> Iterator[None]:
        """Record which operation makes a topic unavailable. Refusals mention this operation."""
        self._lifecycle_operations[topic] = operation
        try:
            yield
        finally:
            self._lifecycle_operations.pop(topic, None)


def require_access(definition: TopicDefinition, session: Session, access: Access) -> None:
    """Refuse a principal that may not read or write a topic."""
    if not may_use(definition, session.principal, access):
        raise refuse("NOT_AUTHORIZED_FOR_TOPIC", operation=access, topic=definition.name)
