"""Lifecycle steps: create, grow, truncate and delete topics; register, grow and delete groups.

The server and the blocking engine call :class:`Lifecycle`, which runs each of these changes as one
*step*. Steps run one at a time. Before its first ``await``, a step marks every topic and group that
must not be used until the step ends. Other requests are refused if their topic or group is marked.
Each request checks the mark and adds its records without an ``await``, so no step can run in
between.

Topics are *declared* in one file, the manifest. Groups are records in the internal topic,
``__consumer_offsets``: a registration creates a group, and a tombstone deletes it. Below, the write
in capitals is the point of no return. Before it, the operation can be refused. After it, the
operation must be completed::

    create, grow   empty logs -> MANIFEST -> usable -> its groups grow
    delete         MANIFEST -> waiting writes completed, logs closed -> directory removed
                   -> tombstones of its groups
    truncate       intent -> MANIFEST -> logs closed -> empty logs -> tombstones -> marker
    register       REGISTRATION -> usable -> more partitions of the internal topic if necessary
    grow group     waiting commits completed -> REGISTRATION -> usable
    delete group   TOMBSTONE

After the point of no return, a step adds its operation to the history (``cursus.broker.recorder``).
``by`` is the sender of the request, or ``None`` for a call of this process.

The *intent* is a file that lets a startup continue an interrupted truncation. The last action
renames it to a *marker* file, which shows that the truncation is complete.

A topic or group must not disappear while an unfinished transaction refers to it. A step checks this
twice, and waits for the transaction journal to be on disk in between. Otherwise, a crash could
bring back an older state of the journal in which a transaction is still unfinished.

Source: docs/spec/manifest.md, section 5; docs/spec/consumer-metadata.md, sections 7.1, 7.2 and 7.5.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from cursus.broker.arguments import read_offsets, read_text, read_topic_settings
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.group_steps import GroupSteps
from cursus.broker.recorder import Recorder
from cursus.broker.steps import StepQueue
from cursus.broker.topics import Topics, lifecycle_in_progress_error
from cursus.catalogue.findings import FormatError
from cursus.formats.arguments import read_flag, read_integer
from cursus.formats.history import Actor
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.metadata.topic_changes import (
    Intent,
    describe_conflict,
    drop_unused_lists,
    imply_access_policy,
)
from cursus.storage.disk.executor import Executor
from cursus.storage.errors import StoreError
from cursus.storage.metadata.journal_log import Journal
from cursus.storage.metadata.manifest_store import ManifestStore, TopicChange, unfinished_truncation


class Lifecycle:
    """Runs the lifecycle steps. Only these steps call ``manifest``, and they run one at a time."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        executor: Executor,
        manifest: ManifestStore,
        topics: Topics,
        groups: Groups,
        journal: Journal,
        recorder: Recorder,
    ) -> None:
        self.manifest = manifest
        self._topics = topics
        self._groups = groups
        self._journal = journal
        self._recorder = recorder
        self._steps = StepQueue(loop, executor)
        self.group_steps = GroupSteps(self._steps, manifest, topics, groups, journal, recorder)

    async def end(self) -> None:
        """Accept no more steps, and wait until the accepted steps are complete."""
        await self._steps.end()

    async def sync_history(self) -> None:
        """Make all lines of the history durable. Call this in a step, or after the last."""
        await self._steps.run_file_job(self._recorder.file.sync)

    def abandon_without_writing(self) -> None:
        """Accept no more steps, because another process owns the directory."""
        self._steps.abandon_without_writing()

    async def between_steps[T](self, work: Callable[[], T]) -> T:
        """Call ``work`` when no topic or group is half changed."""

        async def step() -> T:
            return work()

        return await self._steps.run(step)

    # -- topics ----------------------------------------------------------------------------

    async def create_topic(self, name: str, given: Mapping[str, Any]) -> TopicChange:
        """Create a topic. If it exists, change nothing, and check that it has these settings.

        Raises ``StoreError`` with the code ``topic_exists`` if it has others.
        """
        return await self.define_topic(name, given, "create")

    async def alter_topic(
        self, name: str, given: Mapping[str, Any], *, by: Actor | None = None
    ) -> TopicChange:
        """Add partitions to a topic, or change its policy. Omitted settings keep their values.

        ``None`` for ``min_in_sync_replicas`` restores the broker's default.
        """
        return await self.define_topic(name, given, "alter", by=by)

    async def define_topic(
        self,
        name: str,
        given: Mapping[str, Any],
        intent: Intent,
        *,
        stored: bool = False,
        by: Actor | None = None,
    ) -> TopicChange:
        """Create or alter a topic, as far as ``intent`` allows.

        ``stored`` says that the settings were saved from a topic, so that its policy and its access
        lists stay as they are.
        """
        name = read_text("name", name)
        fields = read_topic_settings("given", given)
        return await self._steps.run(partial(self._define, name, fields, intent, stored, by))

    async def _define(
        self, name: str, fields: Mapping[str, Any], intent: Intent, stored: bool, by: Actor | None
    ) -> TopicChange:
        self._topics.refuse_if_marked(name)
        if intent == "alter":
            self._topics.definition(name)  # raises topic_not_found
        current = self._topics.definitions.get(name)
        if not stored:
            fields = imply_access_policy(current, fields, intent)
        if current is None:
            self._require_unreferenced(name)
            # An incomplete deletion of an earlier topic with this name may have left references in
            # the journal.
            await self._journal.forget_topic(name)
        elif intent == "create":
            return await self._confirm(current, fields)
        elif not stored:
            fields = drop_unused_lists(current, fields)
        save = self.manifest.alter if intent == "alter" else self.manifest.create

        def save_and_record() -> TopicChange:
            change = save(name, fields)
            self._recorder.record_definition(current, change.definition, by)
            return change

        change = await self._steps.run_file_job(save_and_record)
        self._topics.declare(change.definition)
        await self.group_steps.grow(self._groups.find_groups_using(name))
        return change

    async def _confirm(self, current: TopicDefinition, fields: Mapping[str, Any]) -> TopicChange:
        """Answer a request to create a topic that exists. That works on a full disk too."""
        if conflict := describe_conflict(current, fields):
            text = f'the topic "{current.name}" exists with other settings: {conflict}'
            raise StoreError("topic_exists", text, path=current.name, conflict=conflict)
        if self.manifest.durability_warning is not None:
            await self._steps.run_file_job(self.manifest.save)
        return TopicChange(current, created=False, changed=False, opened=range(0))

    def _require_unreferenced(self, topic: str) -> None:
        """Refuse a new topic that would take over groups of an earlier topic with this name.

        Source: docs/spec/consumer-metadata.md, section 7.5.
        """
        groups = self._groups.find_groups_using(topic)
        if groups:
            raise StoreError(
                "topic_lifecycle_cleanup_pending",
                f'topic "{topic}" lifecycle cleanup is pending for consumer group "{groups[0]}"',
                path=topic,
            )

    async def delete_topic(self, name: str, *, by: Actor | None = None) -> bool:
        """Delete a topic with its groups. Return False if its directory still exists.

        The groups are kept until the deletion of the topic is durable. Before that, a crash could
        bring back the topic, and it would still need its groups. Call this again to continue an
        incomplete deletion.
        """
        return await self._steps.run(partial(self._delete, read_text("name", name), by))

    def is_partly_deleted(self, name: str) -> bool:
        """Does the directory or a group of a deleted topic still exist?"""
        if name in self._topics.definitions:
            return False
        return name in self.manifest.leftover_directories or bool(
            self._groups.find_groups_using(name)
        )

    async def _delete(self, name: str, by: Actor | None) -> bool:
        """Run the step of :meth:`delete_topic`, or continue an incomplete deletion."""
        self._topics.refuse_if_marked(name)
        partly_deleted = self.is_partly_deleted(name)
        if not partly_deleted:
            self._topics.definition(name)  # raises topic_not_found
        async with self._exclusive_use(name) as groups:
            may_remove_directory = True
            if not partly_deleted:
                # The result is False if the new manifest could not be synced.
                may_remove_directory = await self._steps.run_file_job(
                    partial(self._undeclare, name, self._describe_contents(name, groups), by)
                )
                self._topics.forget(name)
                try:
                    await self._topics.close(name)
                except OSError, StoreError:
                    may_remove_directory = False  # files in the directory may still be open
            # If only groups are left, a directory with this name does not belong to the topic.
            directory_removed = name not in self.manifest.leftover_directories
            if may_remove_directory and not directory_removed:
                directory_removed = await self._steps.run_file_job(
                    partial(self.manifest.remove_leftover, name)
                )
            await self.sync_history()
            # Until the manifest is durable, a crash could bring back the topic, so its groups stay.
            if self.manifest.durability_warning is None:
                if partly_deleted:  # these groups have outlived their topic, so they get own lines
                    for record in filter(None, map(self._groups.build_tombstone, groups)):
                        await self.group_steps.write_recorded_tombstone(record, by)
                await self._remove_references(name, groups)
        return directory_removed and not self.is_partly_deleted(name)

    def _describe_contents(self, name: str, groups: list[str]) -> dict[str, Any]:
        """Return the offsets and the groups that a marked topic is about to lose."""
        count = self.manifest.definitions[name].partitions
        logs = enumerate(self._topics.offsets((name, it)) for it in range(count))
        offsets = {str(it): [start, end] for it, (start, _, end) in logs if start < end}
        return {"offsets": offsets, "groups": {it: self._groups.epoch(it) for it in groups}}

    def _undeclare(self, name: str, contents: dict[str, Any], by: Actor | None) -> bool:
        definition = self.manifest.definitions[name]
        is_durable = self.manifest.undeclare(name)
        self._recorder.record_deletion(definition, contents, by)
        return is_durable

    async def truncate_topic(
        self, name: str, expected_revision: int, *, by: Actor | None = None
    ) -> TopicDefinition:
        """Remove all records of a topic, and its groups. Its partitions start again at offset 0."""
        revision = read_integer("expected_revision", expected_revision)
        return await self._steps.run(partial(self._truncate, read_text("name", name), revision, by))

    async def _truncate(self, name: str, revision: int, by: Actor | None) -> TopicDefinition:
        is_repeated = name in self.manifest.truncating_topics
        if not is_repeated:
            self._topics.definition(name)  # raises topic_not_found

        def decide(contents: dict[str, Any]) -> None:
            self.manifest.decide_truncation(name, revision)
            if not is_repeated:
                self._recorder.record_truncation(self.manifest.definitions[name], contents, by)

        async with self._exclusive_use(name) as groups:
            await self._steps.run_file_job(partial(decide, self._describe_contents(name, groups)))
            return await self._finish_truncation(name, groups)

    async def _finish_truncation(self, name: str, groups: list[str]) -> TopicDefinition:
        """Remove the records of the topic. The topic cannot be used until this succeeds."""
        try:
            await self._topics.close(name)
            await self._steps.run_file_job(partial(self.manifest.empty_truncating_topic, name))
            await self._remove_references(name, groups)
            definition = await self._steps.run_file_job(
                partial(self.manifest.finish_truncation, name)
            )
        except (OSError, StoreError, FormatError) as error:
            if isinstance(error, StoreError) and error.code == "topic_lifecycle_pending":
                refusal = error
            else:
                refusal = unfinished_truncation(name, error)
            self._keep_marked(name, refusal)
            raise refusal from error
        self._topics.declare(definition)
        self._topics.unmark(name)
        return definition

    def _keep_marked(self, name: str, refusal: StoreError) -> None:
        """Keep the topic and its groups marked. A repeated request continues the work."""
        self._topics.mark(name, refusal)
        for group in self._groups.find_groups_using(name):
            self._groups.mark(group, name, refusal)

    @asynccontextmanager
    async def _exclusive_use(self, name: str) -> AsyncIterator[list[str]]:
        """Mark a topic and its groups, so that no request uses them inside the ``with`` block.

        This first checks that no unfinished transaction refers to the topic or the groups, and that
        the tombstones of the groups can be written.

        The block receives the names of the groups.
        """
        self.refuse_if_referenced(name)
        groups = self._groups.find_groups_using(name)
        refusal = lifecycle_in_progress_error(name)
        self._groups.require_writable(groups)
        if name not in self.manifest.truncating_topics:
            self._topics.mark(name, refusal)
            for group in groups:
                self._groups.mark(group, name, refusal)
        try:
            await self._journal.make_durable()
            self.refuse_if_referenced(name)
            yield groups
        finally:
            # Remove only our own marks. Those of a failed truncation have another error, and stay.
            self._topics.unmark(name, refusal)
            for group in groups:
                self._groups.unmark(group, refusal)

    async def _remove_references(self, topic: str, groups: list[str]) -> None:
        """Remove the groups of a deleted topic, and remove the topic from transactions."""
        for group in groups:
            record = self._groups.build_tombstone(group)
            if record is not None:
                await self._groups.write_lifecycle_record(record)
        await self.group_steps.grow_internal_topic_if_needed()
        await self._journal.forget_topic(topic)

    def refuse_if_referenced(self, topic: str) -> None:
        """Raise an error if a group member or an unfinished transaction uses the topic."""
        for group in self._groups.find_groups_using(topic):
            count = self.group_steps.count_members(group)
            if count:
                text = f'consumer group "{group}" has {count} active member(s)'
                raise StoreError("group_has_active_members", text, path=topic, group=group)
        blocking_ids = self._journal.find_unfinished_ids(topic)
        if blocking_ids:
            raise StoreError(
                "topic_referenced",
                f'transaction "{blocking_ids[0]}" is unfinished and refers to topic "{topic}"',
                path=topic,
            )
        self.group_steps.refuse_if_committing(
            "topic_referenced", topic, self._groups.find_groups_matching(topic)
        )

    # -- groups ----------------------------------------------------------------------------

    async def register_group(
        self, group: str, topic: str, partition_count: int | None = None, *, at_latest: bool = False
    ) -> bool:
        """Register or grow a group. Return False if it exists, and nothing has changed.

        Without ``partition_count``, the topic must exist after all earlier steps, and the group
        gets all of its partitions. With ``at_latest``, a new group begins at their ends.
        """
        group, topic = read_text("group", group), read_text("topic", topic)
        at_latest = read_flag("at_latest", at_latest, default=False)
        return await self._steps.run(
            partial(self.group_steps.register, group, topic, partition_count, at_latest)
        )

    async def grow_groups(self, groups: Iterable[str]) -> None:
        """Give these groups the partitions of their topics that they lack. Failures are logged."""
        await self._steps.run(partial(self.group_steps.grow, list(groups)))

    async def reset_offsets(
        self,
        group: str,
        topic: str,
        offsets: Mapping[int, int],
        *,
        by: Actor | None = None,
        is_restored: bool = False,
        check: Callable[[], None] = lambda: None,
    ) -> bool:
        """Commit offsets, and record that as a reset. Return False if nothing changes.

        ``is_restored`` records that these are saved offsets of the group, which skip nothing.
        ``check`` is called right before the commit, and can refuse it with an exception.
        """
        group, topic = read_text("group", group), read_text("topic", topic)
        offsets = dict(read_offsets(offsets))
        step = partial(self.group_steps.reset, group, topic, offsets, by, is_restored, check)
        return await self._steps.run(step)

    async def delete_group(self, group: str, active_members: int = 0) -> bool:
        """Delete a group. Return False if it does not exist.

        This is refused with ``group_referenced`` while a decided commit has an offset for the
        group.
        """
        return await self._steps.run(
            partial(self.group_steps.delete, read_text("group", group), active_members)
        )
