"""Find out which tables lack data because the source is unreadable, damaged or incomplete.

Each such problem is a :class:`Gap`. If a segment of ``orders`` ends in a torn record, the gap has
the tables that are filled from logs, the topic ``orders``, and the reason "torn_record_body in
orders/…". A query on the records of ``orders`` then gets a note that its result may be incomplete.
A query on another topic does not. Exports list the gaps too.

In doubt, a table counts as incomplete. So the lists name the exceptions, and a new table or a new
cause of a refusal is reported until somebody has checked it.

Most gaps come from the table ``findings``, in which the build stored each problem that it found. A
finding has a code, a path, and its ``effect`` on a broker's startup, such as ``refuses`` (to
start). ``schema`` selects one of several attached databases.
"""

import json
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.replay.losses import RECORD_CHANGED, SIGN_CODES, find_backup_change, find_signs_of_loss
from inspect_db.db.record_reader import SqlConnection
from inspect_db.schema import schema_objects
from inspect_db.values import from_name

Tables = frozenset[str]
_TRANSACTION_RECOVERY_STEP: Final = 4


def _split_names(names: str) -> frozenset[str]:
    return frozenset(names.split())


#: The tables that are filled from the log directory. The next four sets group them by source: the
#: manifest, the transaction journal, the internal topic, and the logs of any topic.
_ALL_TABLES: Final = frozenset(schema_objects()) - _split_names(
    "build findings finding_codes recovery_steps recovery_actions operations restores"
)
_MANIFEST_TABLES: Final = _split_names("topics inventory orphan_directories orphan_contents")
_JOURNAL_TABLES: Final = _split_names(
    "journal_frames transactions transaction_partitions staged_records staged_offsets events"
)
_GROUP_TABLES: Final = _split_names(
    "consumer_recovery consumer_records lifecycle_records snapshots snapshot_offsets snapshot_runs "
    "initial_offsets historical_offsets historical_partitions "
    "consumer_groups group_lives committed_offsets "
    "offset_losses offset_history group_partitions consumer_lag lifecycle_epochs offset_revisions "
    "later_consumer_records later_consumer_items events passed_records"
)
_LOG_TABLES: Final = _ALL_TABLES - _JOURNAL_TABLES - _GROUP_TABLES - {"files", "damage"} | {
    "events"
}
#: These tables also need the files of a topic, if only to list them or to compute a lag.
_ABOUT_LOGS: Final = _split_names(
    "files damage committed_offsets group_partitions consumer_lag passed_records"
)
#: These tables describe the files of a topic as they are, or list what the files have lost.
_DESCRIBING_FILES: Final = _split_names(
    "files damage topics partitions segments checkpoints inventory orphan_directories "
    "orphan_contents aggregate_gaps producer_gaps removals lost_offsets"
)
#: These tables describe the problems themselves.
_ASSESSMENT: Final = _split_names("incidents impact way_out incomplete_transactions")
#: These tables have nothing from the internal topic.
_OF_APPLICATIONS: Final = _split_names("committed_records aggregates aggregate_snapshots")
#: All that a damaged snapshot file can affect. In a later release, snapshots also give versions.
_OF_SNAPSHOTS: Final = _split_names("aggregate_snapshots aggregates")
#: These tables keep their rows if a log loses records, but their columns count or find them.
_COUNTING_RECORDS: Final = _split_names(
    "group_partitions historical_partitions transaction_partitions staged_records passed_records"
)

#: The incomplete tables by finding code, where the effect and path of a finding do not imply them.
_TABLES_BY_CODE: Final = {
    "torn_record_length": _LOG_TABLES,
    "torn_record_body": _LOG_TABLES,
    "hwm_checkpoint_ahead_of_log": _LOG_TABLES,
    "committed_transaction_missing_in_log": _LOG_TABLES,
    "committed_offset_behind_journal": _GROUP_TABLES,
    "journal_frame_truncated": _JOURNAL_TABLES,
    "aggregate_start_damaged": _OF_SNAPSHOTS,
    "snapshot_file_damaged": _OF_SNAPSHOTS,
    "snapshot_record_torn": _OF_SNAPSHOTS,
    "snapshot_zeroed": _split_names("aggregate_snapshots"),
}


@dataclass(frozen=True, slots=True)
class Gap:
    """A problem that leaves ``tables`` incomplete.

    ``is_unreadable`` is set if the data may well exist, but could not be read. ``topic`` is set if
    the problem is in the directory of one topic. ``is_changed`` is set if the rows are there, but
    come from a corrupt record.
    """

    tables: Tables
    reason: str
    is_unreadable: bool = False
    topic: str | None = None
    is_changed: bool = False

    @property
    def lost_data_noun(self) -> str:
        """What is lost, in words."""
        if self.topic == layout.INTERNAL_TOPIC or self.tables == _GROUP_TABLES:
            return "commits and epochs of groups"
        if self.topic:
            return "snapshots" if self.tables <= _OF_SNAPSHOTS else "records"
        return "transactions" if self.tables == _JOURNAL_TABLES else "data"

    def affects(self, table: str, topics: Container[str]) -> bool:
        """Return whether a query that reads ``table`` may miss data because of this gap.

        ``topics`` has the topics that the query asks about. For example, a torn record in
        ``orders`` affects ``records`` for ``orders``. It does not affect ``records`` for
        ``payments``, or ``segments``, which correctly describes the torn file.
        """
        tables = frozenset([table])
        affected = (tables & self.tables) - _ASSESSMENT
        if self.topic is None:
            return bool(affected)
        # A table that describes the files is complete if they were read, even if they are damaged.
        if not self.is_unreadable:
            affected -= _DESCRIBING_FILES
        # Groups are stored in the internal topic, ``__consumer_offsets``. A loss in another topic
        # removes none of their rows, but changes record counts such as a lag.
        if self.topic == layout.INTERNAL_TOPIC:
            affected -= _OF_APPLICATIONS
        elif not self.tables <= _OF_SNAPSHOTS:
            affected = (affected - _GROUP_TABLES) | (tables & _COUNTING_RECORDS)
        if self.topic not in topics:
            # A gap in another topic matters only if that topic has the commits of groups.
            affected &= _group_tables_of(self.topic)
        return bool(affected)


def find_gaps(connection: SqlConnection, schema: str = "main") -> list[Gap]:
    """The gaps of a database. The unread ones come first."""
    findings = _read_findings(connection, schema)
    return [
        *_unreadable_gaps(connection, schema, findings),
        *_finding_gaps(findings),
        *_damage_gaps(connection, schema),
    ]


def _read_findings(connection: SqlConnection, schema: str) -> list[Finding]:
    """The findings that can show a gap. An old store can have many thousands of others."""
    others = (RECORD_CHANGED, "file_unreadable", "reported_problem")
    codes = sorted({*SIGN_CODES, *_TABLES_BY_CODE, *others})
    cursor = connection.execute(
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


def summarise_gaps(gaps: Sequence[Gap]) -> str:
    """The first reason, and the number of the others. It is empty if there is no gap."""
    reasons = list(dict.fromkeys(gap.reason for gap in gaps))
    more = f" (and {format_quantity(len(reasons) - 1, 'other problem')})" if reasons[1:] else ""
    return reasons[0] + more if reasons else ""


def _unreadable_gaps(
    connection: SqlConnection, schema: str, findings: Sequence[Finding]
) -> Iterator[Gap]:
    """Yield the gaps from unreadable files and symbolic links."""
    reasons = {
        finding.path: finding.message
        for finding in findings
        if finding.code == "file_unreadable" and finding.effect != "ignores"  # such as lost+found
    }
    refused = {finding.path for finding in findings if finding.effect == "refuses"}
    links = connection.execute(
        f'select path, class from "{schema}".files '
        "where type = 'symlink' and kind <> 'segment_checksums'"
    )
    for stored, class_ in links:
        path = from_name(stored)
        # A link matters only where a broker reads a file: original data, or data derived from it.
        if class_ in {"authoritative", "derived"} or path in refused | {layout.INTERNAL_TOPIC}:
            reasons[path] = "is a symbolic link, which is not followed"
    reasons.pop(layout.RESTORE_HISTORY, None)  # it has no records, and a note of its own
    for path, reason in reasons.items():
        tables = _tables_filled_from(path)
        if tables == _MANIFEST_TABLES:
            tables = _ALL_TABLES  # the manifest says what else must exist
        elif tables != _JOURNAL_TABLES:
            tables |= _ABOUT_LOGS
        yield Gap(
            tables,
            f"{_describe_path(path)} {safe_text(reason)}",
            is_unreadable=True,
            topic=_topic_of(path),
        )


def _finding_gaps(findings: Sequence[Finding]) -> Iterator[Gap]:
    """Yield the gaps from findings that show damage or possible data loss."""
    loss_ids = {id(finding) for finding in find_signs_of_loss(findings)}
    # A backup that fails its own checksums can be wrong in any table.
    if backup_change := find_backup_change(findings):
        yield Gap(_ALL_TABLES, f"{backup_change.code} in {_describe_path(backup_change.path)}")
    for finding in findings:
        is_older_format = "older_format" in finding.detail  # the inspector reads all of these
        if (
            is_older_format
            or finding.code in codes_with(Trait.ALL_DATA_READ)
            or finding.code == "file_unreadable"
        ):
            continue  # no data is missing, or _unreadable_gaps() reports it
        if finding is backup_change:
            continue
        if finding.code in _TABLES_BY_CODE:
            tables = _TABLES_BY_CODE[finding.code] | _group_tables_of(finding.path)
        elif finding.effect in {"refuses", "data_missing"} or finding.severity == "error":
            tables = (
                _JOURNAL_TABLES
                if finding.step == _TRANSACTION_RECOVERY_STEP
                else _tables_filled_from(finding.path)
            )
        # A ``reported_problem`` comes from saved output of ``cursus-storage``. A broker ignores a
        # changed record of an orphan, but a query reads it.
        elif id(finding) in loss_ids or finding.code in {"reported_problem", RECORD_CHANGED}:
            tables = _tables_filled_from(finding.path)
        else:
            continue
        topic = _topic_of(finding.path)
        if finding.code == "committed_offset_out_of_range":  # the commit shows what a log has lost
            topic = str(finding.detail.get("topic", topic))
        reason = f"{finding.code} in {_describe_path(finding.path)}"
        yield Gap(tables, reason, topic=topic, is_changed=finding.code == RECORD_CHANGED)


def _damage_gaps(connection: SqlConnection, schema: str) -> Iterator[Gap]:
    """Yield a gap for each topic with missing or damaged offsets.

    In a database that was built from reports, ``damage`` is a view that fails, so it is not read.
    """
    if connection.execute(
        f"select 1 from \"{schema}\".sqlite_schema where name = 'damage' and type = 'table'"
    ).fetchone():
        for (stored,) in connection.execute(
            f"select distinct topic from \"{schema}\".damage where kind in ('missing', 'damaged')"
        ):
            topic = from_name(stored)
            reason = f"missing or damaged records in {_describe_path(topic)}"
            yield Gap(_LOG_TABLES | _group_tables_of(topic), reason, topic=topic)


def _topic_of(path: str) -> str | None:
    if not path or path == layout.MANIFEST or path.startswith(layout.JOURNAL):
        return None
    return path.partition("/")[0]


def _tables_filled_from(path: str) -> Tables:
    """Return the tables whose rows come from the file at ``path``."""
    if not path:
        return _ALL_TABLES
    if path == layout.MANIFEST:
        return _MANIFEST_TABLES
    return (
        _JOURNAL_TABLES if path.startswith(layout.JOURNAL) else _LOG_TABLES | _group_tables_of(path)
    )


def _group_tables_of(path: str) -> Tables:
    return _GROUP_TABLES if path.partition("/")[0] == layout.INTERNAL_TOPIC else frozenset()


def _describe_path(path: str) -> str:
    return safe_text(path) or "the log directory"
