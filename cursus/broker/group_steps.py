"""The lifecycle steps that register, grow, reset and delete groups.

``cursus.broker.lifecycle`` explains the steps, and runs each of these inside one.

A group *grows* when its topic has more partitions than it. One record does this: a registration
with the next epoch, the new count and the group's offsets. Whatever names the old epoch must end
before that record is written::

    accepted commit        is awaited, and the registration carries its offsets
    later commit           is refused, because the group is marked; the server lets it wait instead
    decided transaction    is completed, because a startup could not do that in the new epoch
    open transaction       can no longer commit, as after any rebalance

The topic grows first, so a crash or an error can leave a group too small. The server grows such
groups when it starts, and the maintenance repeats a growth that has failed.

Source: docs/spec/consumer-metadata.md, section 7.1; docs/spec/README.md, decision 6.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from cursus import layout
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.transaction_state import Transactions
from cursus.broker.recorder import Recorder
from cursus.broker.steps import StepQueue
from cursus.broker.topics import Topics
from cursus.catalogue.findings import FormatError
from cursus.formats.arguments import read_integer
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.history import Actor
from cursus.host.tasks import start_task
from cursus.replay.checks.consumer_state import GroupState
from cursus.storage.errors import StoreError, reason
from cursus.storage.metadata.journal_log import Journal
from cursus.storage.metadata.manifest_store import ManifestStore

log = logging.getLogger(__name__)


class GroupSteps:
    """Changes which groups exist, and their partitions. The caller must be inside a step."""

    #: Completes the decided commits for which a growth waits. The storage sets it.
    transactions: Transactions

    def __init__(
        self,
        steps: StepQueue,
        manifest: ManifestStore,
        topics: Topics,
        groups: Groups,
        journal: Journal,
        recorder: Recorder,
    ) -> None:
        #: The reason why the internal topic did not get more partitions, or ``None``. Commits still
        #: work.
        self.internal_topic_warning: str | None = None
        #: Returns the number of members of a group. A topic cannot be deleted while its groups have
        #: members.
        self.count_members: Callable[[str], int] = lambda _: 0
        #: Is called with each group that has grown, before any request can use it again.
        self.on_growth: Callable[[GroupState], None] = lambda _: None
        #: The groups that are growing, each with a future for the end of the attempt.
        self.growing: dict[str, asyncio.Future[None]] = {}
        #: The groups that the last attempt has left too small, each with the reason.
        self.failed_growths: dict[str, str] = {}
        self._steps = steps
        self._manifest = manifest
        self._topics = topics
        self._groups = groups
        self._journal = journal
        self._recorder = recorder

    async def register(
        self, group: str, topic: str, partition_count: int | None, at_latest: bool = False
    ) -> bool:
        """Register or grow a group. Return False if it exists, and nothing has changed.

        With ``at_latest``, a new group begins at the high watermarks of its partitions.
        """
        self._topics.refuse_if_marked(topic)
        if partition_count is None:
            partition_count = self._topics.definition(topic).partitions
        partition_count = read_integer("partition_count", partition_count)
        state, available = self._groups.get(group), self._count_partitions(topic)
        if state is not None and state.topic == topic:
            if state.partition_count < partition_count <= available:
                await self._save_uncertain_manifest()
                await self._grow(state, partition_count)
                return True
            if 0 < partition_count < state.partition_count <= available:
                # The group has grown with its topic, and the program still names the first count.
                partition_count = state.partition_count
        start = self._list_high_watermarks(topic) if at_latest else None
        record = self._groups.build_registration(topic, group, partition_count, start)
        if record is None:
            return False
        await self._groups.write_lifecycle_record(record)
        # This is no error, because a program may add the missing partitions later.
        if available and available != partition_count:
            log.warning(
                "group %r is registered with a partition count of %d, but topic %r has %d; "
                "to correct this, %s",
                group,
                partition_count,
                topic,
                available,
                f"register it again with {available}"
                if partition_count < available
                else "delete the group and register it again",
            )
        await self.grow_internal_topic_if_needed()
        return True

    def _count_partitions(self, topic: str) -> int:
        """Return the number of partitions of a topic, or 0 for a pattern or an unknown name."""
        definition = self._topics.definitions.get(topic)
        return 0 if definition is None else definition.partitions

    def _list_high_watermarks(self, topic: str) -> dict[int, int]:
        """Return the high watermark of each partition that has had records."""
        watermarks = {}
        for partition in range(self._count_partitions(topic)):
            _log_start, high_watermark, _log_end = self._topics.offsets((topic, partition))
            if high_watermark:
                watermarks[partition] = high_watermark
        return watermarks

    async def grow(self, groups: Iterable[str]) -> None:
        """Give these groups the partitions of their topics that they lack.

        A failure is only logged and kept in :attr:`failed_growths`, because the topic has grown.
        """
        too_small = []
        for name in groups:
            reported = self.failed_growths.pop(name, None)
            state = self._groups.get(name)
            if state is not None and state.partition_count < self._count_partitions(state.topic):
                too_small.append((state, reported))
        if too_small:
            await self._save_uncertain_manifest()
        # The groups grow together, so that their registrations share the fsyncs.
        await asyncio.gather(*(start_task(self._try_to_grow(*it)) for it in too_small))

    async def _save_uncertain_manifest(self) -> None:
        """Save the manifest again if it may not be durable. If that fails, no group can grow."""
        if self._manifest.durability_warning is not None:
            with suppress(StoreError):  # the manifest has logged it, and keeps its warning
                await self._steps.run_file_job(self._manifest.save)

    async def _try_to_grow(self, state: GroupState, reported: str | None) -> None:
        """Grow a group. Log the reason of a failure, unless it is the one last ``reported``."""
        partition_count = self._count_partitions(state.topic)
        try:
            await self._grow(state, partition_count)
        except (StoreError, FormatError) as error:
            self.failed_growths[state.name] = error.message
            if error.message != reported:
                log.warning(
                    "group %r does not read the added partitions of topic %r yet: %s. A broker "
                    "tries again. In an engine without upkeep, register the group with %d "
                    "partitions",
                    state.name,
                    state.topic,
                    error.message,
                    partition_count,
                )

    async def _grow(self, state: GroupState, partition_count: int) -> None:
        """Register a group again, as the module's docstring describes."""
        group, old_count = state.name, state.partition_count
        self._topics.refuse_if_marked(state.topic)
        self._groups.refuse_if_marked(group)
        if (warning := self._manifest.durability_warning) is not None:
            # A power cut could take the partitions from the topic, and leave them with the group.
            raise StoreError("registration_write_failed", warning, group=group)
        refusal = _update_in_progress_error(group)
        self._groups.mark(group, state.topic, refusal)
        self.growing[group] = asyncio.get_running_loop().create_future()
        try:
            await self.transactions.finish_all(self._journal.find_committing_ids({group}))
            await self._journal.make_durable()
            self.refuse_if_committing("group_referenced", layout.INTERNAL_TOPIC, {group})
            record = await self._groups.build_growth(group, partition_count)
            await self._groups.write_lifecycle_record(record)
            self.on_growth(state)
        finally:
            self._groups.unmark(group, refusal)
            self.growing.pop(group).set_result(None)
        log.info(
            "group %r has grown from %d to %d partitions of topic %r, "
            "and reads the added ones from their beginning",
            group,
            old_count,
            partition_count,
            state.topic,
        )

    async def reset(
        self,
        group: str,
        topic: str,
        offsets: Mapping[int, int],
        by: Actor | None,
        is_restored: bool,
        check: Callable[[], None],
    ) -> bool:
        """Commit offsets and record them. As a step, this keeps the history in order."""
        check()
        self._topics.refuse_if_marked(topic)
        self._groups.refuse_if_marked(group)
        live_group = self._groups.require_group(group)
        old = live_group.offsets(topic)
        accepted = self._groups.commit(group, topic, offsets.items())
        # Consumers can commit again while this waits for the disk.
        revision = live_group.latest[topic].revision if accepted.offsets else None
        await accepted.durable()
        if revision is not None:
            record = self._recorder.record_reset
            await self._steps.run_file_job(
                partial(record, live_group.state, topic, revision, old, offsets, by, is_restored)
            )
        return revision is not None

    async def delete(self, group: str, active_members: int) -> bool:
        """Delete a group. Return False if it does not exist."""
        self._topics.refuse_if_marked(layout.INTERNAL_TOPIC)
        self._groups.refuse_if_marked(group)
        record = self._groups.build_tombstone(group, active_members)
        if record is None:
            return False
        path = layout.INTERNAL_TOPIC
        self.refuse_if_committing("group_referenced", path, {group})
        refusal = _update_in_progress_error(group)
        self._groups.mark(group, record.topic, refusal)
        try:
            await self._journal.make_durable()
            self.refuse_if_committing("group_referenced", path, {group})
            await self.write_recorded_tombstone(record, by=None)  # no request deletes a group
        finally:
            self._groups.unmark(group, refusal)
        await self.grow_internal_topic_if_needed()
        return True

    async def write_recorded_tombstone(self, record: ConsumerRecord, by: Actor | None) -> None:
        """Delete a marked group, and add that to the history."""
        state = self._groups.require_group(record.group).state
        await self._groups.write_lifecycle_record(record)
        # A copy, because a commit in another log can still become durable and change the state.
        state = replace(state, offsets=dict(state.offsets))
        await self._steps.run_file_job(partial(self._recorder.record_group_deletion, state, by))

    async def grow_internal_topic_if_needed(self) -> None:
        """Add partitions to the internal topic if there are enough groups.

        A failure is only logged and kept in :attr:`internal_topic_warning`.
        """
        wanted = self._groups.wanted_partitions
        if wanted <= self._groups.partitions:
            return
        try:
            change = await self._steps.run_file_job(
                partial(self._manifest.ensure_internal_topic, wanted)
            )
        except (StoreError, FormatError, OSError) as error:
            cause = reason(error) if isinstance(error, OSError) else error.message
            self.internal_topic_warning = f"{layout.INTERNAL_TOPIC} did not grow: {cause}"
            log.warning("%s", self.internal_topic_warning)
            return
        self.internal_topic_warning = None
        self._topics.declare(change.definition)
        self._groups.partitions = change.definition.partitions

    def refuse_if_committing(self, code: str, path: str, groups: set[str]) -> None:
        """Raise an error if a decided commit has an offset for one of ``groups``.

        The commit could not be completed without the group, or in its next epoch.
        """
        ids = self._journal.find_committing_ids(groups)
        if ids:
            raise StoreError(
                code,
                f'the commit of transaction "{ids[0]}" is decided, not finished, and has an '
                "offset for a group that would be deleted or changed",
                path=path,
                transactional_id=ids[0],
            )


def _update_in_progress_error(group: str) -> StoreError:
    text = f'group "{group}" lifecycle update in progress'
    return StoreError("topic_lifecycle_in_progress", text, path=layout.INTERNAL_TOPIC, group=group)
