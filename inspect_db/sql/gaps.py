"""Find out which tables lack data because the source is unreadable, damaged or incomplete.

Each such problem is a :class:`Gap`. Exports list the gaps, and the results of named queries get a
note about them.

In doubt, a table counts as incomplete. So the lists name the exceptions, and a new table or a new
cause of a refusal is reported until somebody has checked it.

``rows`` is the database connection, and ``schema`` the name of an attached database. A *finding* is
one observation of the startup check. Its ``effect`` says what it does to a broker's startup:
``refuses`` means that the broker does not start. ``layout.INTERNAL_TOPIC`` is
``__consumer_offsets``.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.console.display import safe_text
from cursus.console.terminal import counted
from cursus.evidence.checksums import changed_backup
from cursus.findings import Finding
from cursus.replay.losses import SIGN_CODES, signs_of_loss
from inspect_db.db.record_reader import Rows
from inspect_db.schema import schema_objects
from inspect_db.values import from_name

Tables = frozenset[str]


def _names(names: str) -> frozenset[str]:
    return frozenset(names.split())


#: The tables that are filled from the log directory. The next four sets group them by source: the
#: manifest, the transaction journal, the internal topic, and the logs of any topic.
_ALL: Final = frozenset(schema_objects()) - _names(
    "build findings finding_codes recovery_steps recovery_actions"
)
_MANIFEST: Final = _names("topics inventory orphan_directories orphan_contents")
_JOURNAL: Final = _names(
    "journal_frames transactions transaction_partitions staged_records staged_offsets events"
)
_GROUPS: Final = _names(
    "consumer_recovery consumer_records lifecycle_records snapshots snapshot_offsets snapshot_runs "
    "initial_offsets historical_offsets historical_partitions "
    "consumer_groups group_lives committed_offsets "
    "offset_losses offset_history group_partitions consumer_lag lifecycle_epochs offset_revisions "
    "later_consumer_records later_consumer_items events"
)
_LOGS: Final = _ALL - _JOURNAL - _GROUPS - {"files", "damage"} | {"events"}
#: These tables also need the files of a topic, if only to list them or to compute a lag.
_ABOUT_LOGS: Final = _names("files damage committed_offsets group_partitions consumer_lag")
#: These tables describe the files of a topic as they are, or list what the files have lost.
_DESCRIBING_FILES: Final = _names(
    "files damage topics partitions segments checkpoints inventory orphan_directories "
    "orphan_contents aggregate_gaps producer_gaps"
)
#: These tables keep their rows if a log loses records, but their columns count or find them.
_COUNTING_RECORDS: Final = _names(
    "group_partitions historical_partitions transaction_partitions staged_records"
)

#: The incomplete tables by finding code, where the effect and path of a finding do not imply them.
_LOSSES: Final = {
    "torn_record_length": _LOGS,
    "torn_record_body": _LOGS,
    "hwm_checkpoint_ahead_of_log": _LOGS,
    "committed_transaction_missing_in_log": _LOGS,
    "committed_offset_behind_journal": _GROUPS,
    "journal_frame_truncated": _JOURNAL,
    "snapshot_file_damaged": _names("aggregate_snapshots"),
    "snapshot_zeroed": _names("aggregate_snapshots"),
}


@dataclass(frozen=True, slots=True)
class Gap:
    """A problem that leaves ``tables`` incomplete.

    ``unread`` is set if the data may well exist, but could not be read. ``topic`` is set if the
    problem is in the directory of one topic.
    """

    tables: Tables
    reason: str
    unread: bool = False
    topic: str | None = None

    @property
    def contents(self) -> str:
        """What is lost, in words."""
        if self.topic == layout.INTERNAL_TOPIC or self.tables == _GROUPS:
            return "commits and epochs of groups"
        return "records" if self.topic else "transactions" if self.tables == _JOURNAL else "data"

    def cuts(self, tables: Tables, topic: str | None) -> bool:
        """Return whether this gap affects one of ``tables``, for ``topic`` or for any topic."""
        affected = tables & self.tables
        if self.topic is None:
            return bool(affected)
        if not self.unread:
            affected -= _DESCRIBING_FILES
        if self.topic != layout.INTERNAL_TOPIC:
            affected = (affected - _GROUPS) | (tables & _COUNTING_RECORDS)
        return bool(
            affected if topic in {None, self.topic} else affected & _group_tables_of(self.topic)
        )


def gaps_of(rows: Rows, schema: str = "main") -> list[Gap]:
    """The gaps of a database. The unread ones come first."""
    findings = _read_findings(rows, schema)
    return [
        *_unreadable_gaps(rows, schema, findings),
        *_finding_gaps(findings),
        *_damage_gaps(rows, schema),
    ]


def _read_findings(rows: Rows, schema: str) -> list[Finding]:
    """The findings that can show a gap. An old store can have many thousands of others."""
    codes = sorted({*SIGN_CODES, *_LOSSES, "file_unreadable", "reported_problem"})
    cursor = rows.execute(
        f'select code, path, severity, effect, step, message, detail from "{schema}".findings '
        "where effect in ('refuses', 'data_missing') or severity = 'error' "
        f"or code in ({', '.join('?' * len(codes))}) order by finding_id",
        codes,
    )
    return [
        Finding(
            code=code,
            path=from_name(path),
            severity=severity,
            effect=effect,
            step=step,
            message=from_name(message),
            action="",
            detail=json.loads(detail),
        )
        for code, path, severity, effect, step, message, detail in cursor
    ]


def summary(gaps: Sequence[Gap]) -> str:
    """The first reason, and the number of the others. It is empty if there is no gap."""
    reasons = list(dict.fromkeys(gap.reason for gap in gaps))
    more = f" (and {counted(len(reasons) - 1, 'other problem')})" if reasons[1:] else ""
    return "".join(reasons[:1]) + more


def _unreadable_gaps(rows: Rows, schema: str, findings: Sequence[Finding]) -> Iterator[Gap]:
    """Yield the gaps from unreadable files and symbolic links."""
    reasons = {
        item.path: item.message
        for item in findings
        if item.code == "file_unreadable" and item.effect != "ignores"  # such as lost+found
    }
    refused = {item.path for item in findings if item.effect == "refuses"}
    links = rows.execute(f"select path, class from \"{schema}\".files where type = 'symlink'")
    for stored, class_ in links:
        path = from_name(stored)
        # A link matters only where a broker reads a file: original data, or data derived from it.
        if class_ in {"authoritative", "derived"} or path in refused | {layout.INTERNAL_TOPIC}:
            reasons[path] = "is a symbolic link, which is not followed"
    for path, reason in reasons.items():
        tables = _tables_filled_from(path)
        if tables == _MANIFEST:
            tables = _ALL  # the manifest says what else must exist
        elif tables != _JOURNAL:
            tables |= _ABOUT_LOGS
        yield Gap(
            tables,
            f"{_describe_path(path)} {safe_text(reason)}",
            unread=True,
            topic=_topic_of(path),
        )


def _finding_gaps(findings: Sequence[Finding]) -> Iterator[Gap]:
    """Yield the gaps from findings that show damage or possible data loss."""
    loss_ids = {id(item) for item in signs_of_loss(findings)}
    if changed := changed_backup(findings):
        yield Gap(_ALL, f"{changed.code} in {_describe_path(changed.path)}")
    for item in findings:
        older = "older_format" in item.detail  # the inspector reads all of these
        if older or item.code in codes_with(Trait.ALL_DATA_READ) or item.code == "file_unreadable":
            continue
        if item is changed:
            continue
        if item.code in _LOSSES:
            tables = _LOSSES[item.code] | _group_tables_of(item.path)
        elif item.effect in {"refuses", "data_missing"} or item.severity == "error":
            # Startup step 4 recovers the transactions.
            tables = _JOURNAL if item.step == 4 else _tables_filled_from(item.path)
        elif id(item) in loss_ids or item.code == "reported_problem":
            tables = _tables_filled_from(item.path)
        else:
            continue
        topic = _topic_of(item.path)
        if item.code == "committed_offset_out_of_range":  # the commit shows what a log has lost
            topic = str(item.detail.get("topic", topic))
        yield Gap(tables, f"{item.code} in {_describe_path(item.path)}", topic=topic)


def _damage_gaps(rows: Rows, schema: str) -> Iterator[Gap]:
    """Yield a gap for each topic with missing or damaged offsets.

    In a database that was built from reports, ``damage`` is a view that fails, so it is not read.
    """
    if rows.execute(
        f"select 1 from \"{schema}\".sqlite_schema where name = 'damage' and type = 'table'"
    ).fetchone():
        for (stored,) in rows.execute(
            f"select distinct topic from \"{schema}\".damage where kind != 'unreachable'"
        ):
            topic = from_name(stored)
            reason = f"missing or damaged records in {_describe_path(topic)}"
            yield Gap(_LOGS | _group_tables_of(topic), reason, topic=topic)


def _topic_of(path: str) -> str | None:
    if not path or path == layout.MANIFEST or path.startswith(layout.JOURNAL):
        return None
    return path.partition("/")[0]


def _tables_filled_from(path: str) -> Tables:
    """Return the tables whose rows come from the file at ``path``."""
    if not path:
        return _ALL
    if path == layout.MANIFEST:
        return _MANIFEST
    return _JOURNAL if path.startswith(layout.JOURNAL) else _LOGS | _group_tables_of(path)


def _group_tables_of(path: str) -> Tables:
    return _GROUPS if path.partition("/")[0] == layout.INTERNAL_TOPIC else frozenset()


def _describe_path(path: str) -> str:
    return safe_text(path) or "the log directory"
