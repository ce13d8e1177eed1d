"""The lifecycle steps that register and delete groups.

``cursus.broker.lifecycle`` explains the steps, and runs each of these inside one.
"""

import logging
from collections.abc import Callable
from functools import partial

from cursus import layout
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.steps import StepQueue
from cursus.broker.topics import Topics
from cursus.catalogue.findings import FormatError
from cursus.formats.arguments import read_integer
from cursus.storage.errors import StoreError, reason
from cursus.storage.metadata.journal_log import Journal
from cursus.storage.metadata.manifest_store import ManifestStore

log = logging.getLogger(__name__)


class GroupSteps:
    """Changes which groups exist. The caller must be inside a step."""

    def __init__(
        self,
        steps: StepQueue,
        manifest: ManifestStore,
        topics: Topics,
        groups: Groups,
        journal: Journal,
    ) -> None:
        #: The reason why the internal topic did not get more partitions, or ``None``. Commits still
        #: work.
        self.growth_warning: str | None = None
        #: Returns the number of members of a group. A topic cannot be deleted while its groups have
        #: members.
        self.count_members: Callable[[str], int] = lambda _: 0
        self._steps = steps
        self._manifest = manifest
        self._topics = topics
        self._groups = groups
        self._journal = journal

    async def register(self, group: str, topic: str, partition_count: int | None) -> bool:
        """Register a group. Return False if an identical group already exists."""
        self._topics.refuse_if_marked(topic)
        if partition_count is None:
            partition_count = self._topics.definition(topic).partitions
        partition_count = read_integer("partition_count", partition_count)
        record = self._groups.build_registration(topic, group, partition_count)
        if record is None:
            return False
        await self._groups.write_lifecycle_record(record)
        # This is no error, because a program may add the missing partitions later.
        definition = self._topics.definitions.get(topic)
        if definition is not None and definition.partitions != partition_count:
            log.warning(
                "group %r is registered with a partition count of %d, but topic %r has %d; "
                "to correct this, delete the group and register it again",
                group,
                partition_count,
                topic,
                definition.partitions,
            )
        await self.grow_internal_topic_if_needed()
        return True

    async def delete(self, group: str, active_members: int) -> bool:
        """Delete a group. Return False if it does not exist."""
        self._topics.refuse_if_marked(layout.INTERNAL_TOPIC)
        self._groups.refuse_if_marked(group)
        record = self._groups.build_tombstone(group, active_members)
        if record is None:
            return False
        path = layout.INTERNAL_TOPIC
        self.refuse_if_committing("group_referenced", path, {group})
        text = f'group "{group}" lifecycle update in progress'
        refusal = StoreError("topic_lifecycle_in_progress", text, path=path, group=group)
        self._groups.mark(group, record.topic, refusal)
        try:
            await self._journal.make_durable()
            self.refuse_if_committing("group_referenced", path, {group})
            await self._groups.write_lifecycle_record(record)
        finally:
            self._groups.unmark(group, refusal)
        await self.grow_internal_topic_if_needed()
        return True

    async def grow_internal_topic_if_needed(self) -> None:
        """Add partitions to the internal topic if there are enough groups.

        A failure is only logged and kept in :attr:`growth_warning`.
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
            self.growth_warning = f"{layout.INTERNAL_TOPIC} did not grow: {cause}"
            log.warning("%s", self.growth_warning)
            return
        self.growth_warning = None
        self._topics.declare(change.definition)
        self._groups.partitions = change.definition.partitions

    def refuse_if_committing(self, code: str, path: str, groups: set[str]) -> None:
        """Raise an error if a decided commit has an offset for one of ``groups``.

        The commit could not be completed without the group.
        """
        ids = self._journal.find_committing_ids(groups)
        if ids:
            raise StoreError(
                code,
                f'the commit of transaction "{ids[0]}" is decided, not finished, and has an '
                "offset for a group that would be deleted",
                path=path,
                transactional_id=ids[0],
            )
