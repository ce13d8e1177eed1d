"""The file ``salvage.json``, which describes the output of ``inspect-db salvage``.

A salvage copies every readable record of a damaged log directory into files of JSON lines, and can
fill gaps from backups. ``cursus restore`` then sends the saved records to a new broker. The report
tells it which topics and groups to create, and tells the operator what was lost::

    salvage.json                  this report; written last, so an interrupted run has none
    salvage.unfinished            empty; exists until the report is written
    TOPIC-N.jsonl                 the records that consumers of partition N receive
    snapshots/TOPIC-N.jsonl       states that event-sourcing clients saved; a key's last one counts
    undecided/TOPIC-N.jsonl       records of aborted and undecided transactions
    conflicting/TOPIC-N.jsonl     records with the offset of another, different record
    doubtful/TOPIC-N.jsonl        records that may be wrong
    doubtful-snapshots/TOPIC-N.jsonl
    replaced/TOPIC-N.jsonl        records of the directory whose place a copy has taken
    differing/TOPIC-N.jsonl       records of a backup that differ, and that were not chosen
    held-back/TOPIC-N.jsonl       only beside a rebuild: the events that follow a lost one
    held-back-snapshots/TOPIC-N.jsonl

A file of records exists only if it has lines. Releases that wrote no report wrote the same files.

The new broker renumbers the records, so the restore must translate the committed offsets of each
consumer group. The report sorts these offsets (also called positions) by how safe they are:

* *Exact* offsets are provably the group's last commit. The group continues where it stopped.
* *Dated* offsets are from an earlier commit. The group reads some records twice, but skips none.
* *Unproven* offsets may be from before the topic was truncated. The group may skip records.

The damaged directory can also come from an older or later release of upstream Cursus, the original
broker in Go. The field names below are stored in the file, and a reader ignores unknown fields.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Final, Literal

import msgspec

from cursus.console.terminal import format_quantity
from cursus.formats.json import user_json
from cursus.formats.metadata.access_risks import Policies, Risk, find_risks, policies_by_topic
from cursus.formats.metadata.manifest import Policy, TopicDefinition
from cursus.formats.recovery.incomplete_transactions import NOT_EXAMINED, IncompleteTransaction

FILE_NAME: Final = "salvage.json"
HELD_BACK: Final = "held-back"
HELD_BACK_SNAPSHOTS: Final = "held-back-snapshots"
#: The producer ID of all restored records.
RESTORE_PRODUCER: Final = "restore"
#: What every restore leaves out if a later release wrote the storage.
LATER_RECORD_FIELDS: Final = (
    "event IDs, payload digests, append times, leader epochs and topic instances"
)

#: ``expired`` means that retention deleted the record, ``later_release`` that this release cannot
#: decode it, and ``missing`` that it is lost. ``compacted`` means that a later record supersedes
#: it: a newer value of its key, or the same record that its producer has sent again. ``unknown``
#: and ``accepted_loss`` are the causes of these names in a partition's start record. ``given_up``
#: is the inside of a long range that a rebuild has marked with loss records.
Reason = Literal[
    "expired",
    "compacted",
    "damaged",
    "missing",
    "later_release",
    "unknown",
    "accepted_loss",
    "given_up",
]


class Gap(msgspec.Struct, frozen=True):
    """Offsets from ``first`` to ``last`` without a saved record, and the reason."""

    first: int
    last: int
    reason: Reason

    @property
    def is_loss(self) -> bool:
        """Does the gap show a loss that nobody has accepted?"""
        return self.reason in {"damaged", "missing", "later_release"}


class FilledRange(msgspec.Struct, frozen=True):
    """Offsets from ``first`` to ``last`` that come from the backup ``origin``.

    ``records`` is their number without transaction markers.
    """

    first: int
    last: int
    records: int
    origin: str


class PassedRange(msgspec.Struct, frozen=True):
    """Filled offsets, from ``first`` to ``last``, that a group may have passed after the damage."""

    group: str
    topic: str
    partition: int
    first: int
    last: int


class ChangedRecord(msgspec.Struct, frozen=True):
    """A record that does not match its checksum.

    ``origin`` is the backup or the journal whose copy matches, and was saved instead. Without one,
    the offset is also listed as a gap, with the reason ``damaged``.
    """

    offset: int
    origin: str | None


class Difference(msgspec.Struct, frozen=True, omit_defaults=True):
    """A record that has different content in the directory and in a backup."""

    topic: str
    partition: int
    offset: int
    #: The file and the byte position of the first difference.
    path: str
    position: int
    #: The backup that has the other content.
    backup_path: str = msgspec.field(name="copy")
    #: True if the salvage has saved the backup's record instead of the directory's.
    replaced: bool
    #: If ``replaced`` is false: why the salvage has kept the directory's record.
    reason: str | None
    #: True if a checksum proves the directory's record.
    backup_is_wrong: bool = False

    @property
    def is_unresolved(self) -> bool:
        """Does nothing show which record is right?"""
        return not (self.replaced or self.backup_is_wrong)


class LostKeys(msgspec.Struct, frozen=True):
    """Records that a compacted log lacks, that a backup has, and that compaction would keep."""

    topic: str
    partition: int
    #: How many of the ``records`` are the last value of a key. The others have no key, or belong
    #: to a transaction.
    keys: int
    records: int
    #: The offsets between which the records lie.
    first: int
    last: int
    #: The backup that has the records.
    backup_path: str = msgspec.field(name="copy")
    restored: bool
    #: Why they were not restored.
    reason: str | None


class Salvaged(msgspec.Struct, frozen=True):
    """The result for one partition. Each ``*_file`` is ``None`` if its count is 0."""

    topic: str
    partition: int
    file: str
    #: The number of lines in ``file``.
    records: int
    #: The number of records of aborted and undecided transactions.
    undecided: int
    undecided_file: str | None
    #: The number of commit and abort markers, which are not saved.
    markers: int
    gaps: tuple[Gap, ...]
    #: The number of bytes that do not belong to a complete record.
    unread_bytes: int
    #: The number of records that have the offset of another, different record.
    conflicting: int = 0
    conflicting_file: str | None = None
    #: Segments that are not regular files, such as symbolic links.
    skipped: tuple[str, ...] = ()
    #: The number of records, at the end of ``file``, that only the transaction journal had.
    from_journal: int = 0
    #: The offsets of records whose length field was wrong.
    repaired: tuple[int, ...] = ()
    #: The number of records that may be wrong. They are in ``doubtful_file``, not in ``file``.
    doubtful: int = 0
    doubtful_file: str | None = None
    #: The number of records in an unknown format of a later release.
    undecoded: int = 0
    snapshots: int = 0
    snapshots_file: str | None = None
    #: All other reasons why data may be missing, including those about the whole directory.
    problems: tuple[str, ...] = ()
    #: The digests of ``file`` and ``snapshots_file``.
    sha256: str | None = None
    snapshots_sha256: str | None = None
    #: The number of records that were only in segments that retention had removed.
    from_deleted: int = 0
    #: The ranges that come from backups, and the reasons why a backup did not fill a gap.
    filled: tuple[FilledRange, ...] = ()
    fill_refusals: tuple[str, ...] = msgspec.field(default=(), name="unfilled")
    #: Those ``undecided`` records that may have been committed, because their decision is lost.
    possibly_committed: int = msgspec.field(default=0, name="unresolved")
    #: The records that differ from a backup, and those of a compacted log that only a backup has.
    differences: tuple[Difference, ...] = ()
    lost_keys: tuple[LostKeys, ...] = ()
    replaced_file: str | None = None
    differing_file: str | None = None
    #: If all segments are gone: the end that a group or an index shows, beyond the saved records.
    lost_log_end: int | None = None
    changed: tuple[ChangedRecord, ...] = ()
    #: The first and last offset of each range whose records had no checksum where they were found.
    #: A stored report may lack the field. It is then ``None``, and no record was checked.
    unchecked: tuple[tuple[int, int], ...] | None = None
    #: The log began above offset 0, and a snapshot stood in for the events before it.
    begins_at_snapshots: bool = False
    #: The first offset, the last offset and the reason of each range that an earlier rebuild has
    #: filled with loss records. They are no new loss.
    given_up: tuple[tuple[int, int, str], ...] = ()

    @property
    def changed_without_copy(self) -> set[int]:
        """The offsets of the changed records that are left out."""
        return {item.offset for item in self.changed if item.origin is None}

    @property
    def lost_apart_from_changed(self) -> tuple[Gap, ...]:
        """The ``lost`` gaps, except those of changed records."""
        changed = self.changed_without_copy
        return tuple(gap for gap in self.lost if gap.first not in changed)

    @property
    def unresolved_differences(self) -> tuple[Difference, ...]:
        """The differences from a backup for which nothing shows which record is right."""
        return tuple(item for item in self.differences if item.is_unresolved)

    @property
    def lost(self) -> tuple[Gap, ...]:
        """The gaps that show a loss."""
        return tuple(gap for gap in self.gaps if gap.is_loss)

    @property
    def has_certain_loss(self) -> bool:
        """Do the files show offsets that the log has had, and that the salvage lacks?"""
        return bool(self.lost or self.lost_log_end)

    @property
    def complete(self) -> bool:
        """Is everything saved that a recovered broker would serve, with no sign of a loss?"""
        return not self.shows_loss(harmless_problems=())

    def shows_loss(self, harmless_problems: Collection[str]) -> bool:
        """Is the partition incomplete for another reason than ``harmless_problems``?"""
        is_counted = self.has_certain_loss or self.doubtful or self.unresolved_differences
        return bool(is_counted or list(self.list_loss_signs(harmless_problems)))

    def list_loss_signs(self, harmless_problems: Collection[str]) -> Iterator[str]:
        """Yield a sentence for each sign of a loss whose size is unknown."""
        name = f"{self.topic} partition {self.partition}"
        yield from (text for text in self.problems if text not in harmless_problems)
        yield from (f"{path} is not a regular file" for path in self.skipped)
        if self.unread_bytes and not self.lost:
            yield f"{name} has {format_quantity(self.unread_bytes, 'unreadable byte')}"
        if self.undecoded and not self.lost:
            yield f"{name} has {format_quantity(self.undecoded, 'record')} in an unknown format"


class SavedTopic(msgspec.Struct, frozen=True, omit_defaults=True):
    """A topic. Without a ``definition``, its settings are unknown, including who has access.

    ``later`` has the fields that the manifest of a later release adds to the definition, and its
    values of those that this broker would refuse.
    """

    topic: str
    definition: TopicDefinition | None
    later: dict[str, str | int | bool] = {}


class SavedGroup(msgspec.Struct, frozen=True):
    """A consumer group. ``topic`` can be a pattern, or in later releases a list with commas.

    ``offsets`` has the next offset to read, by topic and partition, after decided commits.
    ``partitions`` is the number of partitions that the group reads, or 0 if it is unknown.
    If the offsets are not provably exact, they are left out, and ``inexact_reason`` gives the
    reason.
    """

    group: str
    topic: str
    offsets: dict[str, dict[int, int]]
    partitions: int = 0
    inexact_reason: str | None = msgspec.field(default=None, name="doubt")

    def offsets_by_partition(self) -> dict[tuple[str, int], int]:
        """The same offsets, with the topic and the partition as one key."""
        return {
            (name, partition): offset
            for name, by_partition in self.offsets.items()
            for partition, offset in by_partition.items()
        }


class DatedPositions(msgspec.Struct, frozen=True):
    """The fallback for groups whose last commit is unknown: the offsets of an earlier commit.

    Normally ``origin`` is a backup, and the offsets are those that it had on ``date``. They are
    higher where the damaged directory proves that a group had read further. The groups named in
    ``last_readable`` have the last commit that can still be read in the directory.

    If no backup has offsets, ``origin`` is the damaged directory itself, and ``date`` is the day of
    the latest of those readable commits.
    """

    origin: str
    date: str
    groups: tuple[SavedGroup, ...]
    last_readable: tuple[str, ...] = ()


class LastCommit(msgspec.Struct, frozen=True):
    """The last readable commit of a group. It informs the operator, and is not restored.

    ``versioned`` is false for the consumer metadata of upstream before 14 August 2026.
    """

    group: str
    topic: str
    partition: int
    offset: int
    versioned: bool


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file.

    ``notes`` and the ``problems`` of each partition are sentences for the operator.
    ``old_format_limits``, ``backup_settings_notes``, ``group_notes`` and ``manifest_notes`` repeat
    some of those sentences, so that a program can tell what a sentence is about without parsing it.
    """

    version: Literal[1] = 1
    complete: bool
    #: The values of ``--topic``, with commas between them. ``None`` means all topics.
    only_topic: str | None
    #: The signs that a later release wrote the storage.
    later_release: tuple[str, ...]
    #: What only that release can store, so that a restore leaves it out. Each is a noun phrase.
    later_omissions: tuple[str, ...] = ()
    #: Warnings that do not mean that records are missing.
    notes: tuple[str, ...]
    topics: tuple[SavedTopic, ...]
    #: True if ``__consumer_offsets`` (in its versioned format) and the transaction journal
    #: replayed without damage or conflict. The offsets of all groups are then exact.
    offsets_replayed: bool
    groups: tuple[SavedGroup, ...]
    partitions: tuple[Salvaged, ...]
    #: The approximate date of an older release that wrote the storage, and what its formats lack.
    older_release: str | None = None
    never_stored: tuple[str, ...] = ()
    #: Those ``problems`` of the partitions that are no sign of a loss, because the older release
    #: never stored the information.
    old_format_limits: tuple[str, ...] = msgspec.field(default=(), name="unknown")
    last_commits: tuple[LastCommit, ...] = ()
    #: If ``offsets_replayed`` is false: the groups whose offsets are still exact.
    exact_groups: tuple[str, ...] = ()
    #: The reason why ``groups`` may be incomplete.
    groups_missing: str | None = None
    fallback_positions: DatedPositions | None = msgspec.field(default=None, name="dated_positions")
    #: Last readable commits that may be from before a truncation or a deletion of their topic.
    unproven_positions: tuple[SavedGroup, ...] = ()
    #: The topics in which an exact or dated offset of a group is beyond the end of an intact log.
    topics_committed_past_end: tuple[str, ...] = msgspec.field(default=(), name="outrun_topics")
    #: Those ``notes`` that say which topic settings were taken from a backup.
    backup_settings_notes: tuple[str, ...] = msgspec.field(default=(), name="borrowed")
    #: Those ``notes`` that say that groups or their offsets may be missing.
    group_notes: tuple[str, ...] = msgspec.field(default=(), name="about_groups")
    #: Those ``notes`` that say what can be missing or wrong although no file shows it.
    caveats: tuple[str, ...] = ()
    #: Those ``problems`` that only say that the manifest is lost, if backups have all settings.
    manifest_notes: tuple[str, ...] = msgspec.field(default=(), name="about_manifest")
    #: The topics that may admit more clients than before, if a restore gets no other settings.
    access: tuple[Risk, ...] = ()
    #: The policies that differ from the saved ones, by source and topic.
    other_policies: dict[str, dict[str, Policy]] = {}
    #: The records of ``__consumer_offsets`` that differ from a backup.
    group_differences: tuple[Difference, ...] = ()
    incomplete_transactions: tuple[IncompleteTransaction, ...] = NOT_EXAMINED
    #: A stored report may lack the field. It is then ``None``, which means unknown.
    passed_records: tuple[PassedRange, ...] | None = None
    #: The salvage lies beside a rebuilt directory. It counts the records and snapshots that this
    #: directory has, but has no files of them.
    only_left_out: bool = False

    @property
    def differences(self) -> tuple[Difference, ...]:
        """All records that differ from a backup."""
        of_partitions = (item for part in self.partitions for item in part.differences)
        return (*self.group_differences, *of_partitions)

    def find_access_risks(
        self, restored: Policies, other_sources: Mapping[str, Policies] = frozendict()
    ) -> tuple[Risk, ...]:
        """Return the topics that the ``restored`` policies open to more clients than before.

        ``other_sources`` has further sources of earlier policies.
        """
        saved = policies_by_topic(item.definition for item in self.topics if item.definition)
        unknown = {item.topic for item in self.topics if item.definition is None}
        return find_risks(
            restored, {"the old storage": saved, **self.other_policies, **other_sources}, unknown
        )

    @property
    def groups_with_exact_offsets(self) -> tuple[SavedGroup, ...]:
        """The groups that can continue on the new broker exactly where they stopped."""
        exact = set(self.exact_groups)
        return tuple(item for item in self.groups if self.offsets_replayed or item.group in exact)

    @property
    def has_all_positions(self) -> bool:
        """Are all groups saved, each with its exact offsets?"""
        proven = bool(self.exact_groups) and len(self.exact_groups) == len(self.groups)
        return self.offsets_replayed or (proven and not self.groups_missing)

    @property
    def harmless_problems(self) -> tuple[str, ...]:
        """Those ``problems`` of the partitions that the salvage took for no sign of a loss."""
        return (*self.old_format_limits, *self.manifest_notes)

    @property
    def losses(self) -> tuple[Salvaged, ...]:
        """The partitions with a sign of a loss."""
        return tuple(item for item in self.partitions if item.shows_loss(self.harmless_problems))


def encode(report: Report) -> bytes:
    """Encode the file with indentation, so that an operator can read it."""
    # Unlike msgspec, the json module can write file names that are not valid UTF-8.
    return json.dumps(msgspec.to_builtins(report), indent=2).encode() + b"\n"


def decode(data: bytes) -> Report:
    """Decode the file. Raises ``ValueError``."""
    return user_json.decode(data, Report, "the report of a salvage")
