"""Choose the route that loses least, and count what it still loses.

Keeping the directory keeps offsets, producers and transactional IDs, so it wins if a broker starts
and a salvage would bring back nothing more. Everything else takes the clean bootstrap.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final

from cursus import layout
from cursus.findings import Finding
from cursus.formats.terminal import counted
from cursus.replay import release
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from inspect_db.incident import causes, history, impact, renames, way_out
from inspect_db.incident.impact import Reader
from inspect_db.incident.losses import Count, Loss, Losses, application_keys
from inspect_db.incident.result import Assessment, Impact, Incident, Step
from inspect_db.incident.way_out import Setting
from inspect_db.salvage import definitions

#: A broker starts with these findings, but its consumers stop, skip new records, or get two.
_UNUSABLE: Final = frozenset(
    {
        "committed_offset_out_of_range",
        "segment_offsets_overlap",
        "stream_index_gap",
        "txn_marker_decision_conflict",
        "txn_record_unresolved",
    }
)
#: No record is affected by these findings, and their own advice is the whole way out.
_OWN_ADVICE: Final = frozenset(
    {
        "checkpoint_not_regular",
        "declared_topic_storage_not_directory",
        "file_unreadable",
        "journal_not_regular",
        "manifest_not_regular_file",
        "nested_log_directory",
        "not_regular_file",
        "topic_capacity_exceeded",
        "topic_storage_without_definition",
    }
)
_OF_LOST_COMMITS: Final = frozenset({"damaged_bytes", "missing", "unknown"})


def assess(evidence: Evidence, plan: Plan, config: StartupConfig | None, at: Setting) -> Assessment:
    """Assess a directory in which something has happened."""
    if plan.release.age == "later":
        item = next(filter(release.later_format, plan.findings))
        return Assessment(tuple(causes.incidents(plan, {})), (), (Step(item.action),))
    with renames.undone(evidence, plan, config) as (view, after, renamed):
        return _Case(view, after, renamed, at, plan).assessment()


class _Case:
    """``plan`` is about the directory without the ``renamed`` names, and ``before`` with them."""

    def __init__(
        self,
        evidence: Evidence,
        plan: Plan,
        renamed: Sequence[renames.Rename],
        at: Setting,
        before: Plan,
    ) -> None:
        self.evidence, self.plan, self.renamed, self.at = evidence, plan, renamed, at
        self.before = before
        self.found = causes.evidence_of(plan)
        self.grave = [item for item in causes.weighty(plan) if not release.is_of_format(item)]
        self.incidents = (*self._renames(), *causes.incidents(plan, self.found))
        self.mixed = any(item.kind == "different_times" for item in self.incidents)
        self.keys = application_keys(plan)

    def assessment(self) -> Assessment:
        blocked = [it for it in self.grave if it.effect == "unknown" or it.code in _OWN_ADVICE]
        if blocked:
            unknown = impact.row("possibly_missing", Count(0, None))
            steps = (way_out.own_advice(blocked[0]), Step("Then repeat the verdict."))
            return Assessment(self.incidents, tuple(unknown) if self._hides(blocked) else (), steps)
        restored = self._needs_restore()
        readers = self._saved_readers() if restored else self._kept_readers()
        rows = tuple(self._impact(readers, restored=restored))
        route = list(self._route(rows, restored=restored))
        return Assessment(self.incidents, rows, tuple(route))

    @staticmethod
    def _hides(blocked: Sequence[Finding]) -> bool:
        harmless = {"checkpoint_not_regular", "topic_capacity_exceeded"}
        return any(item.code not in harmless for item in blocked)

    def _renames(self) -> Iterator[Incident]:
        if self.renamed:
            first, more = self.renamed[0], len(self.renamed) - 1
            how = "compressed" if first.packed else "renamed"
            text = f"{first.original} was {how} to {first.found}, as its contents show"
            rest = f" ({counted(more, 'more file')})" if more else ""
            yield Incident("renamed", f"Something was renamed. {text}{rest}.")

    # -- partitions ------------------------------------------------------------------------

    @cached_property
    def commits(self) -> history.Commits:
        return history.commits(self.evidence, self.plan)

    @cached_property
    def stale(self) -> set[str]:
        """The topics that are older than other files. A restore replaces a topic as a whole."""
        found = set()
        for item in self.found.get("different_times", ()):
            if item.code == "committed_transaction_missing_in_log":
                state = self.plan.journal.transactions[str(item.detail["transactional_id"])]
                found |= {topic for topic, _ in state.partitions()}
            elif item.code not in causes.OLDER_PART:
                found.add(str(item.detail.get("topic", causes.part(item))))
        return found

    @cached_property
    def losses(self) -> dict[PartitionKey, Loss]:
        """The partitions that a grave finding concerns."""
        troubled: set[tuple[object, object]] = {(topic, None) for topic in self.stale}
        for item in self.grave:
            entry = self.evidence.get(item.path)
            number = item.detail.get("partition", entry and entry.partition)
            troubled.add((item.detail.get("topic", causes.part(item)), number))
            if item.code == "committed_transaction_missing_in_log":
                state = self.plan.journal.transactions[str(item.detail["transactional_id"])]
                troubled.update(state.partitions())
        orphans = set(self.plan.topics.undeclared)
        keys = [k for k in self.keys if {k, (k[0], None)} & troubled and k[0] not in orphans]
        if not keys:
            return {}
        losses = Losses(self.evidence, self.plan, self.commits)
        return {key: losses.of(key, stale=key[0] in self.stale) for key in keys}

    def _needs_restore(self) -> bool:
        orphans = self.plan.topics.undeclared
        return (
            self.plan.release.age == "older"
            or any(
                (item.effect == "refuses" or item.code in _UNUSABLE)
                and causes.part(item) not in orphans
                for item in self.grave
            )
            or any(loss.filled for loss in self.losses.values())
        )

    def _records(self, topic: str) -> int:
        keys = (key for key in self.keys if key[0] == topic)
        return sum(impact.unread(self.plan, key, 0, None) for key in keys)

    def _impact(self, readers: Sequence[Reader], *, restored: bool) -> Iterator[Impact]:
        plan, losses = self.plan, dict(self.losses)
        for topic in () if restored else plan.topics.undeclared:
            for key in (key for key in self.keys if key[0] == topic):
                losses[key] = Loss(key, beyond=Count(0, impact.unread(plan, key, 0, None)))
        yield from self._recoverable()
        for loss in losses.values():
            yield from impact.of_partition(loss, restored=restored)
        for reader in readers:
            yield from impact.of_group(reader, plan, self.keys, losses, restored=restored)
        if self._groups_may_be_missing() and not restored:
            total = sum(impact.unread(plan, key, 0, losses.get(key)) for key in self.keys)
            yield from impact.row("read_again", Count(0, total))
        for loss in losses.values():
            yield from impact.of_aggregates(loss, {})
        if self.mixed and causes.was_running(plan):
            yield from impact.row("possibly_missing", Count(0, None))
            yield from impact.row("never_read", Count(0, None))

    def _recoverable(self) -> Iterator[Impact]:
        """The records in renamed logs."""
        prefixes = tuple(f"{item.original}/" for item in self.renamed)
        for key in self.keys if prefixes else ():
            found = self.plan.partitions.get(key)
            if found is None:
                continue
            scans = [it for it in found.log.segments if f"{it.segment.path}/".startswith(prefixes)]
            paths = {item.segment.path for item in scans}
            markers = sum(item.path in paths for item in found.transactions.markers.values())
            count = sum(item.record_count for item in scans) - markers
            whole = all(item.end != "damaged" for item in scans)
            subject = {"topic": key[0], "partition": key[1]}
            yield from impact.row("recoverable", Count(count, count if whole else None), **subject)

    # -- groups ----------------------------------------------------------------------------

    def _groups_may_be_missing(self) -> bool:
        """Is the consumer metadata older than other files, or incomplete?"""
        lost = (
            it for kind, items in self.found.items() if kind in _OF_LOST_COMMITS for it in items
        )
        return (
            bool(causes.unregistered(self.plan, self.found))
            or any(item.code == "committed_offset_behind_journal" for item in self.grave)
            or any(causes.part(it) == layout.INTERNAL_TOPIC and it in self.grave for it in lost)
        )

    @cached_property
    def stored(self) -> dict[str, Reader]:
        """The groups as a broker would start with them."""
        exact = not (self.mixed or self._groups_may_be_missing())
        return {
            group.group: Reader(group.group, group.topic, _flat(group.offsets), exact)
            for group in definitions.replayed_groups(self.plan)
        }

    @cached_property
    def moves(self) -> dict[str, dict[PartitionKey, int]]:
        """The offsets in the journal that are above those of their groups."""
        if not self._groups_may_be_missing():
            return {}
        plan, found = self.plan, {}
        for name, offsets in self.commits.offsets.items():
            epoch, group = self.commits.epochs[name], plan.consumers.groups.get(name)
            if group is None and plan.consumers.deleted.get(name, 0) >= epoch:
                continue
            if group is not None and group.epoch > epoch:
                continue
            if group is None and len({topic for topic, _ in offsets}) > 1:
                continue  # its pattern is unknown
            stored = self.stored[name].offsets if group else {}
            ends = {
                key: plan.partitions[key].log.next_offset for key in offsets if key in self.keys
            }
            ahead = {k: to for k, to in offsets.items() if stored.get(k, 0) < to <= ends.get(k, 0)}
            if ahead:
                found[name] = ahead
        return found

    def _kept_readers(self) -> list[Reader]:
        found = dict(self.stored)
        for name, offsets in self.moves.items():
            old = found.get(name) or Reader(name, next(iter(offsets))[0], {}, False)
            found[name] = Reader(name, old.topic, {**old.offsets, **offsets}, False)
        return list(found.values())

    def _saved_readers(self) -> list[Reader]:
        if definitions.doubt_about_offsets(self.plan):
            groups = definitions.readable_groups(self.plan)
            return [Reader(group.group, group.topic, {}, False) for group in groups]
        return list(self.stored.values())

    # -- the route -------------------------------------------------------------------------

    def _route(self, rows: Sequence[Impact], *, restored: bool) -> Iterator[Step]:
        at, orphans = self.at, self.plan.topics.undeclared
        lost = any(
            it.measure in {"destroyed", "possibly_missing"}
            for it in rows
            if it.topic not in orphans
        )
        if lost and not at.fill_from:
            yield way_out.look_for_copies(at)
        if at.archived:
            yield way_out.elsewhere(restored=restored)
        elif self.plan.in_use and restored:
            yield way_out.STOP
            yield Step("Repeat the verdict. It gives the commands when no broker is running.")
        elif restored:
            yield from way_out.rebuild(at)
        else:
            if self.renamed or orphans:
                yield way_out.STOP
            if self.renamed:
                yield way_out.undo(at, self.renamed)
            for topic in orphans:
                yield from way_out.archive(at, topic, self._records(topic))
            if self.renamed or orphans or not self.plan.in_use:
                yield way_out.START
            if self.moves:
                new = [name for name in self.moves if name not in self.stored]
                yield way_out.move_groups(at, self.moves, new, self._skipped())

    def _skipped(self) -> int:
        """An upper bound of the records that the moves skip."""
        return sum(
            offset - (self.stored[name].offsets.get(key, 0) if name in self.stored else 0)
            for name, offsets in self.moves.items()
            for key, offset in offsets.items()
        )


def _flat(offsets: Mapping[str, Mapping[int, int]]) -> dict[PartitionKey, int]:
    return {(topic, at): to for topic, found in offsets.items() for at, to in found.items()}
