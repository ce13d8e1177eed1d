"""Create, change, delete and truncate topics on disk, for ``cursus.broker.lifecycle``.

A topic consists of a directory and an entry in the manifest, the file that *declares* all topics.
No file system can change both in one step. The broker refuses to start if it finds logs of an
undeclared topic, or a declared topic without logs. The steps are ordered so that a crash between
two of them loses no data. After "crash:", each line shows what the next startup finds or does::

    create     empty logs, synced          -> manifest      crash: undeclared_persisted_topic
    grow       empty logs, synced          -> manifest      crash: ..._partition_out_of_range
    alter                                     manifest      crash: the old or the new definition
    delete     manifest -> logs, synced    -> the rest      crash: undeclared_persisted_topic
    truncate   intent   -> manifest -> emptied, synced -> empty logs, synced -> intent renamed
                                            crash: the next startup continues the truncation

Each "manifest" step renames a complete new file over the old one. The definition changes at the
moment of this rename.

A truncation removes all records of a topic, and increments its *lifecycle epoch*, which starts at
1. The *intent* is the file ``.cursus_lifecycle_epoch.tmp`` with the next epoch. If the manifest has
the same epoch at startup, the broker continues the truncation. At the end, the file loses its
suffix ``.tmp``, which shows that the logs belong to the new epoch.

If the rename of the manifest succeeds and the sync of ``log_dir`` fails, the request succeeds with
a durability warning. The next complete save clears the warning. Nothing is deleted until the
manifest is durable.

The store is not thread-safe, so the broker calls one method at a time. Properties can be read at
any time.

Source: docs/spec/manifest.md, sections 2.3, 4.3, 5 and 6; docs/spec/README.md, decisions 33 and 34.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.json.canonical import UINT64
from cursus.formats.metadata import manifest as manifest_format
from cursus.formats.metadata.manifest import ManifestEncoder, TopicDefinition
from cursus.storage.disk.durable import FileStatus, FileSystem, discard, write_new
from cursus.storage.disk.log_once import LoggedFailure
from cursus.storage.errors import StoreError, reason
from cursus.storage.metadata.topic_directories import TopicDirectories

#: Number of partitions of ``__consumer_offsets`` when the broker creates it.
INTERNAL_PARTITIONS: Final = 4


@dataclass(frozen=True, slots=True)
class TopicLimits:
    """The maximum number of topics and partitions. ``None`` means no limit."""

    max_topics: int | None = None
    max_partitions_per_topic: int | None = None
    max_partitions: int | None = None


@dataclass(frozen=True, slots=True)
class TopicChange:
    """The result of creating or altering a topic. ``opened`` numbers the new partitions."""

    definition: TopicDefinition
    created: bool
    changed: bool
    opened: range


class ManifestStore:
    """The registry of topics. Each change is durable before the method returns.

    ``definitions`` is the content of the manifest. ``pending`` lists topics with an unfinished
    truncation, which clients cannot use. ``defaults`` contains values for the fields that a request
    for a new topic omits.
    """

    def __init__(
        self,
        files: FileSystem,
        log_dir: str,
        definitions: Iterable[TopicDefinition] = (),
        *,
        pending: Iterable[str] = (),
        defaults: Mapping[str, Any] | None = None,
        limits: TopicLimits | None = None,
    ) -> None:
        self._files = files
        self._log_dir = log_dir
        self._directories = TopicDirectories(files, log_dir)
        self._definitions = {item.name: _with_internal_policy(item) for item in definitions}
        self._defaults = dict(defaults or {})
        self._limits = limits or TopicLimits()
        self._pending = set(pending)
        self._leftover: set[str] = set()
        self._encoder = ManifestEncoder()
        self._failure = LoggedFailure()
        self._renames_durable = not self._definitions
        #: The reason why the last rename of the manifest may not be durable, or ``None``.
        self.durability_warning: str | None = None
        #: Number of durability warnings since startup.
        self.durability_warnings = 0
        self._own_file = self._read_status()

    def sync_earlier_renames(self) -> None:
        """Make sure that renames made by the previous process are durable.

        The broker calls this before it relies on these renames.

        The previous process may have died between a rename and the sync of the directory. A power
        loss could then still undo the rename, for example the rename of the manifest. Raises
        ``OSError``.
        """
        self._files.sync_directory(self._log_dir)
        for name, definition in self._definitions.items():
            if definition.lifecycle_epoch > 1 and name not in self._pending:
                self._directories.sync(name)
        self._renames_durable = True

    # -- current state ---------------------------------------------------------------

    @property
    def definitions(self) -> Mapping[str, TopicDefinition]:
        """Every declared topic by name, including those with an unfinished truncation."""
        return MappingProxyType(self._definitions)

    @property
    def truncating_topics(self) -> frozenset[str]:
        """Topics whose truncation is unfinished."""
        return frozenset(self._pending)

    @property
    def leftover_directories(self) -> frozenset[str]:
        """Deleted topics whose directory still exists."""
        return frozenset(self._leftover)

    def find_epoch(self, topic: str) -> int | None:
        """Return the lifecycle epoch of a topic, unless it is deleted or being truncated."""
        definition = self._definitions.get(topic)
        return None if definition is None or topic in self._pending else definition.lifecycle_epoch

    def is_in_place(self) -> bool:
        """Does the directory still have this store's manifest? Any thread may call this.

        The content cannot tell, because a topic that is created again gets the same definition.
        """
        own, found = self._own_file, self._read_status()
        if own is None or found is None or found.size != own.size:
            return False
        is_same_inode = (found.inode, found.born_ns) == (own.inode, own.born_ns)
        return found.mtime_ns == own.mtime_ns or (is_same_inode and own.born_ns is not None)

    def _read_status(self) -> FileStatus | None:
        with suppress(OSError):
            return self._files.status(os.path.join(self._log_dir, layout.MANIFEST))
        return None

    # -- create, grow, alter -----------------------------------------------------------

    def create(self, name: str, fields: Mapping[str, Any]) -> TopicChange:
        """Create a topic, or change an existing topic (docs/spec/manifest.md, section 5.1).

        ``fields`` contains only the fields of the request. For ``__consumer_offsets``, only a
        higher partition count has an effect. The definition and the empty logs of new partitions
        are durable when this returns.

        Raises :class:`FormatError` for an invalid field. Raises :class:`StoreError` if the topic
        cannot be changed now, or if a write fails. After an error, nothing has changed.
        """
        manifest_format.check_topic_name(name)
        if name in manifest_format.RESERVED_NAMES and name not in self._definitions:
            raise StoreError(
                "topic_name_reserved_by_broker", f'"{name}" is a name of the broker', path=name
            )
        self._refuse_if_truncating(name)
        current = self._definitions.get(name)
        return self._declare(*self._merge_definition(current, name, fields))

    def alter(self, name: str, fields: Mapping[str, Any]) -> TopicChange:
        """Change an existing topic, as :meth:`create` does, but refuse what would have no effect.

        That is a policy for ``__consumer_offsets``, and more replicas in sync than the topic has.
        """
        current = self._require_topic(name)
        minimum = fields.get("min_in_sync_replicas")
        if minimum is not None and not 1 <= minimum <= current.replication_factor:
            raise FormatError(
                "min_in_sync_replicas_invalid",
                f"min_in_sync_replicas {minimum} is not within 1 and {current.replication_factor}",
            )
        return self._declare(*manifest_format.patch(current, name, fields))

    def _declare(self, definition: TopicDefinition, changed: bool) -> TopicChange:
        """Create the logs of the new partitions, and save the manifest with this definition."""
        name = definition.name
        current = self._definitions.get(name)
        new_partitions = range(current.partitions if current else 0, definition.partitions)
        if new_partitions:
            self._check_limits(definition)
        with self._directories.creating_logs(name, new_partitions, new=current is None):
            self._save({**self._definitions, name: definition})
        return TopicChange(
            definition, created=current is None, changed=changed, opened=new_partitions
        )

    def ensure_internal_topic(self, partitions: int = INTERNAL_PARTITIONS) -> TopicChange:
        """Create ``__consumer_offsets``, or increase its partitions to at least ``partitions``.

        The broker calls this when its groups need more partitions. The method also calls
        :meth:`sync_earlier_renames` if necessary.
        """
        if not self._renames_durable:
            self.sync_earlier_renames()
        current = self._definitions.get(layout.INTERNAL_TOPIC)
        wanted = max(partitions, INTERNAL_PARTITIONS, current.partitions if current else 0)
        if current is not None and current.partitions == wanted:
            return TopicChange(current, created=False, changed=False, opened=range(wanted, wanted))
        return self.create(layout.INTERNAL_TOPIC, {"partitions": wanted})

    def _merge_definition(
        self, current: TopicDefinition | None, name: str, fields: Mapping[str, Any]
    ) -> tuple[TopicDefinition, bool]:
        """Return the definition after a request, with defaults, and whether it has changed."""
        if name == layout.INTERNAL_TOPIC:
            fields = {key: value for key, value in fields.items() if key == "partitions"}
            if current is None:
                fields = {"partitions": INTERNAL_PARTITIONS, "cleanup_policy": "compact", **fields}
        elif current is None:
            if fields.get("event_sourcing"):
                # Such a topic is never compacted, whatever the default of the broker is.
                fields = {"cleanup_policy": "delete", **fields}
            fields = {**self._defaults, **fields}
        # ``patch`` validates the fields, and applies them to the current definition.
        return manifest_format.patch(current, name, fields)

    def _check_limits(self, definition: TopicDefinition) -> None:
        others = [it.partitions for it in self._definitions.values() if it.name != definition.name]
        limits = self._limits
        checks = (
            (definition.partitions, layout.MAX_PARTITION + 1, "partitions of a topic"),
            (definition.partitions, limits.max_partitions_per_topic, "partitions of a topic"),
            (definition.partitions + sum(others), limits.max_partitions, "partitions in all"),
            (len(others) + 1, limits.max_topics, "topics"),
        )
        for count, limit, what in checks:
            if limit is not None and count > limit:
                raise StoreError(
                    "topic_capacity_exceeded",
                    f"{count} {what} would pass the limit of {limit}",
                    path=definition.name,
                )

    # -- delete --------------------------------------------------------------------------

    def undeclare(self, name: str) -> bool:
        """Remove a topic from the manifest.

        The topic then counts as deleted, and is in :attr:`leftover_directories` until the caller
        has closed its files and called :meth:`remove_leftover`. Returns False if the new manifest
        may not be durable, so that the files must stay for now. After a :class:`StoreError`,
        nothing has changed.
        """
        if name == layout.INTERNAL_TOPIC:
            raise StoreError(
                "internal_topic_delete_forbidden", f"{name} cannot be deleted", path=name
            )
        self._require_topic(name)
        remaining = {key: item for key, item in self._definitions.items() if key != name}
        durable = self._save(remaining)
        self._leftover.add(name)
        return durable

    def remove_leftover(self, name: str) -> bool:
        """Remove the directory of a deleted topic. Return True if the directory no longer exists.

        This also removes a directory that remained because a crash interrupted an earlier deletion.
        """
        manifest_format.check_topic_name(name)
        self._refuse_if_truncating(name)
        if name in self._definitions:
            raise StoreError("topic_storage_declared", f'topic "{name}" is declared', path=name)
        if self.durability_warning is not None and not self._save(self._definitions):
            return False
        return self._remove_leftover(name)

    def _remove_leftover(self, name: str) -> bool:
        try:
            removed = self._directories.remove(name)
        except OSError:
            return False
        if removed:
            self._leftover.discard(name)
        return removed

    # -- truncate ------------------------------------------------------------------------

    def decide_truncation(self, name: str, expected_revision: int) -> None:
        """Commit to a truncation: write the intent, then save the manifest.

        ``expected_revision`` guards against concurrent changes, since each change of a definition
        increments its revision. The caller continues with :meth:`empty_truncating_topic` and
        :meth:`finish_truncation`. Until then, the topic is in :attr:`truncating_topics`, and a
        repeated call writes nothing. After a :class:`StoreError`, nothing has changed.
        """
        if name == layout.INTERNAL_TOPIC:
            raise StoreError(
                "internal_topic_truncate_forbidden", f"{name} cannot be truncated", path=name
            )
        if name in self._pending:
            revision_before_truncation = self._definitions[name].revision - 1
            self._require_revision(name, revision_before_truncation, expected_revision)
            return
        current = self._require_topic(name)
        self._require_revision(name, current.revision, expected_revision)
        definition = replace(
            current,
            revision=_increment(current.revision, "lifecycle_counter_overflow"),
            lifecycle_epoch=_increment(current.lifecycle_epoch, "lifecycle_counter_overflow"),
        )
        try:
            self._directories.write_intent(name, definition.lifecycle_epoch)
        except OSError as error:
            self._directories.forget_intent(name)
            raise StoreError(
                "manifest_write_failed",
                f'the truncation of "{name}" did not begin: {reason(error)}',
                path=name,
            ) from error
        try:
            self._save({**self._definitions, name: definition})
        except StoreError, FormatError:
            self._directories.forget_intent(name)
            raise
        self._pending.add(name)

    def empty_truncating_topic(self, name: str) -> None:
        """Delete all files of a topic that is being truncated, and create new empty logs.

        The caller closes the files first. Raises :class:`StoreError` with ``topic_not_found`` if no
        truncation is pending. After the error ``topic_lifecycle_pending``, you can call this again.
        """
        if name not in self._pending:
            raise StoreError("topic_not_found", f'no truncation of "{name}" is pending', path=name)
        definition = self._definitions[name]
        try:
            if not self._renames_durable:
                self.sync_earlier_renames()
            if self.durability_warning is not None and not self._save(self._definitions):
                raise OSError(self.durability_warning)
            self._directories.reset_logs(name, definition.lifecycle_epoch, definition.partitions)
        except (OSError, StoreError, FormatError) as error:
            raise unfinished_truncation(name, error) from error

    def finish_truncation(self, name: str) -> TopicDefinition:
        """Complete a truncation. The caller first removes everything that refers to the topic."""
        try:
            self._directories.finish_truncation(name)
        except OSError as error:
            raise unfinished_truncation(name, error) from error
        self._pending.discard(name)
        return self._definitions[name]

    # -- saving ----------------------------------------------------------------------------

    def save(self) -> bool:
        """Write the manifest again. Return False if it may not be durable.

        Source: docs/spec/manifest.md, section 6.
        """
        return self._save(self._definitions)

    def _save(self, definitions: Mapping[str, TopicDefinition]) -> bool:
        """Replace the manifest. Return False if the rename may not be durable."""
        data = self._encoder.encode(definitions)
        path = os.path.join(self._log_dir, layout.MANIFEST)
        temporary = os.path.join(self._log_dir, layout.MANIFEST_TEMP)
        try:
            write_new(self._files, temporary, data)
            self._files.rename(temporary, path)
        except OSError as error:
            discard(self._files, temporary)
            text = f"the manifest could not be saved: {reason(error)}"
            self._failure.log_once(text)
            raise StoreError("manifest_write_failed", text, path=layout.MANIFEST) from error
        self._definitions = dict(definitions)
        self._own_file = self._read_status()
        try:
            self._files.sync_directory(self._log_dir)
        except OSError as error:
            self.durability_warnings += 1
            self.durability_warning = (
                f"the manifest was renamed, but its directory was not synced: {reason(error)}"
            )
            self._failure.log_once(self.durability_warning)
            return False
        self._failure.log_recovery("the manifest is on disk again")
        self.durability_warning = None
        return True

    # -- refusals ------------------------------------------------------------------------------

    def _require_topic(self, name: str) -> TopicDefinition:
        manifest_format.check_topic_name(name)
        self._refuse_if_truncating(name)
        definition = self._definitions.get(name)
        if definition is None:
            raise StoreError("topic_not_found", f'there is no topic "{name}"', path=name)
        return definition

    def _refuse_if_truncating(self, name: str) -> None:
        if name in self._pending:
            raise StoreError(
                "topic_lifecycle_pending",
                f'the truncation of topic "{name}" is unfinished',
                path=name,
            )

    def _require_revision(self, name: str, revision: int, expected: int) -> None:
        if revision != expected:
            raise StoreError(
                "topic_revision_conflict",
                f'topic "{name}" is at revision {revision}, the request expects {expected}',
                path=name,
                revision=revision,
            )


def unfinished_truncation(name: str, error: OSError | StoreError | FormatError) -> StoreError:
    """Create the error for a truncation that could not be finished."""
    why = reason(error) if isinstance(error, OSError) else error.message
    return StoreError(
        "topic_lifecycle_pending",
        f'the truncation of "{name}" is unfinished: {why}',
        path=name,
    )


def _with_internal_policy(definition: TopicDefinition) -> TopicDefinition:
    """Set the fixed policy of the internal topic (docs/spec/manifest.md, section 2.3)."""
    if definition.name == layout.INTERNAL_TOPIC:
        return replace(definition, policy=manifest_format.INTERNAL_POLICY)
    return definition


def _increment(counter: int, code: str) -> int:
    """Return the next value of a counter. Raises ``FormatError`` with ``code`` on overflow."""
    if counter >= max(UINT64):
        raise FormatError(code, "a counter of the topic cannot grow any more")
    return counter + 1
