"""The registry of commands, with the permissions and the handler of each.

Dispatch, authorisation, the metrics and the reference page use this table.

Source: docs/spec/wire-v2.md, sections 4.2, 7 and 8.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from cursus.server.commands import (
    consume,
    events,
    groups,
    misc,
    publish,
    stream,
    topics,
    transactions,
)
from cursus.server.context.request import Handler
from cursus.wire.frame import Command

#: Whether a command takes arguments. If a command takes none, the broker refuses a request with
#: arguments. If a command needs arguments, the broker refuses a request without them. In both
#: cases, it answers that the command is unknown.
Arguments = Literal["needed", "optional", "none"]


@dataclass(frozen=True, slots=True)
class Entry:
    """One command. ``fields`` lists its fields as in a request, with optional fields in brackets.

    The sender needs all ``permissions``. If there are none, anyone may use the command.
    """

    command: Command
    handler: Handler
    meaning: str
    permissions: tuple[str, ...] = ()
    fields: str = ""
    arguments: Arguments = "needed"


_READ, _WRITE, _GROUP, _ADMIN = ("topic.read",), ("topic.write",), ("group",), ("admin",)
_TXN = ("transaction",)
#: The permissions for commands of later upstream releases. Those not listed need ``admin``.
_LATER_PERMISSIONS: Final = {
    Command.AGGREGATE_REPLAY_PROOF: _READ,
    Command.AGGREGATE_EVENT_RANGE_READ: _READ,
    Command.TXN_APPEND_STREAM: (*_TXN, *_WRITE),
    Command.BROWSE_MESSAGES: _READ,
    Command.READ_STREAM_HISTORY: _READ,
}
_ENTRIES: Final = (
    Entry(
        Command.AUTH,
        misc.auth,
        "Log in for the rest of the connection.",
        fields="principal token",
    ),
    Entry(
        Command.CREATE,
        topics.create,
        "Create a topic, or change the named fields of one that exists. With new_topic in place of "
        "topic, it never changes one, and with existing_topic it never creates one.",
        _ADMIN,
        "topic [partitions] [replication_factor] [idempotent] [event_sourcing] "
        "[min_in_sync_replicas] [cleanup_policy] [retention_hours] [retention_bytes] "
        "[partitioner] [auth_policy] [read_acl] [write_acl] [stored]",
    ),
    Entry(
        Command.ALTER_TOPIC_CONFIG,
        topics.alter,
        "Set how many replicas acks=all needs.",
        _ADMIN,
        "topic min_in_sync_replicas",
    ),
    Entry(
        Command.DELETE,
        topics.delete,
        "Delete a topic with its records and groups.",
        _ADMIN,
        "topic [if_exists]",
    ),
    Entry(
        Command.TRUNCATE,
        topics.truncate,
        "Remove all records of a topic, and its groups.",
        _ADMIN,
        "topic expected_revision",
    ),
    Entry(
        Command.LIST,
        topics.list_topics,
        "List the topics that the sender may read.",
        _READ,
        arguments="none",
    ),
    Entry(
        Command.LIST_CLUSTER,
        misc.refuse_cluster_query,
        "Only clusters have this command.",
        _ADMIN,
        arguments="none",
    ),
    Entry(
        Command.CLUSTER_STATUS,
        misc.refuse_cluster_command,
        "Only clusters have this command.",
        _ADMIN,
        arguments="none",
    ),
    Entry(
        Command.ELECT_LEADER,
        misc.refuse_cluster_command,
        "Only clusters have this command.",
        _ADMIN,
    ),
    Entry(
        Command.PUBLISH,
        publish.publish,
        "Add one record, or a batch, to a topic.",
        _WRITE,
        "topic producerId [acks] [partition] [key] [seqNum] [epoch] [isIdempotent] message",
    ),
    Entry(
        Command.CONSUME,
        consume.consume,
        "Read the next records of a partition, or wait for them.",
        (*_READ, *_GROUP),
        "topic partition offset member [group] [generation] [isolation] [batch] [wait_ms] "
        "[autoOffsetReset]",
    ),
    Entry(
        Command.STREAM,
        stream.stream,
        "Receive the records of a partition as they arrive, on a separate connection.",
        (*_READ, *_GROUP),
        "topic partition group [member] [offset] [generation] [isolation] [batch] "
        "[autoOffsetReset]",
    ),
    Entry(Command.HELP, misc.help_text, "List the commands.", arguments="none"),
    Entry(
        Command.HEARTBEAT,
        groups.heartbeat,
        "Stay a member of a group.",
        _GROUP,
        "topic group member generation",
    ),
    Entry(
        Command.JOIN_GROUP,
        groups.join,
        "Join a group, or join it again.",
        _GROUP,
        "topic group member [generation] [handover_ms] [holding] [start]",
    ),
    Entry(
        Command.SYNC_GROUP,
        groups.sync,
        "Ask for the partitions that the member reads.",
        _GROUP,
        "topic group member generation [wait_ms]",
    ),
    Entry(
        Command.LEAVE_GROUP,
        groups.leave,
        "End the membership in a group.",
        _GROUP,
        "topic group member [generation]",
    ),
    Entry(
        Command.COMMIT_OFFSET,
        groups.commit,
        "Commit the next offset to read of a partition.",
        _GROUP,
        "topic partition group offset member generation [validate_only] [ownership_only]",
    ),
    Entry(
        Command.BATCH_COMMIT,
        groups.batch_commit,
        "Commit offsets of several partitions, all or none.",
        _GROUP,
        "topic group member generation offsets [reset]",
    ),
    Entry(
        Command.REGISTER_GROUP,
        groups.register,
        "Create a group on a topic. A group on a pattern needs partition_count.",
        _GROUP,
        "topic group [partition_count]",
    ),
    Entry(
        Command.GROUP_STATUS,
        groups.status,
        "Describe a group with its members.",
        _GROUP,
        "group",
    ),
    Entry(
        Command.FETCH_OFFSET,
        groups.fetch_offset,
        "Ask for the committed offset of a partition.",
        _GROUP,
        "topic partition group",
    ),
    Entry(Command.LIST_GROUPS, groups.list_groups, "List the groups.", _GROUP, arguments="none"),
    Entry(
        Command.LIST_OFFSETS,
        topics.list_offsets,
        "Ask for the first and last offsets of partitions, or for those of a time.",
        _READ,
        "topic [partition] [count_from] [count_to] [since]",
        arguments="optional",
    ),
    Entry(
        Command.DESCRIBE,
        topics.describe,
        "Describe a topic with its partitions.",
        _READ,
        "topic [probe]",
    ),
    Entry(
        Command.INIT_PRODUCER_ID,
        transactions.initialise,
        "Get the producer id and epoch of a transactional id.",
        _TXN,
        "transactional_id",
    ),
    Entry(
        Command.BEGIN_TXN,
        transactions.begin,
        "Begin a transaction.",
        _TXN,
        "transactional_id producerId epoch",
    ),
    Entry(
        Command.TXN_PUBLISH,
        transactions.publish,
        "Add a record to a transaction.",
        (*_TXN, *_WRITE),
        "transactional_id topic producerId epoch seqNum [partition] [key] message",
    ),
    Entry(
        Command.SEND_OFFSETS_TO_TXN,
        transactions.send_offsets,
        "Add offsets of a group to a transaction.",
        (*_TXN, *_GROUP),
        "transactional_id producerId epoch topic group member generation offsets",
    ),
    Entry(
        Command.END_TXN,
        transactions.end,
        "Commit or abort a transaction.",
        _TXN,
        "transactional_id producerId epoch [result]",
    ),
    Entry(
        Command.TXN_STATUS,
        transactions.status,
        "Ask for the state of a transaction.",
        _TXN,
        "transactional_id [probe]",
    ),
    Entry(
        Command.APPEND_STREAM,
        events.append,
        "Add an event to an aggregate.",
        _WRITE,
        "topic key version [event_type] [schema_version] [metadata] message",
    ),
    Entry(
        Command.READ_STREAM,
        events.read,
        "Read the newest usable snapshot of an aggregate and the events after it.",
        _READ,
        "topic key [from_version] [snapshot] [max_events] [page_events] [max_bytes] "
        "[through_version] [replay_identity]",
    ),
    Entry(
        Command.SAVE_SNAPSHOT,
        events.save_snapshot,
        "Store a snapshot of an aggregate.",
        _WRITE,
        "topic key version message",
    ),
    Entry(
        Command.READ_SNAPSHOT,
        events.read_snapshot,
        "Read the newest snapshot of an aggregate.",
        _READ,
        "topic key",
    ),
    Entry(
        Command.STREAM_VERSION,
        events.stream_version,
        "Ask for the version of an aggregate.",
        _READ,
        "topic key",
    ),
    *(
        Entry(command, misc.refuse_cluster_command, "Only brokers of a cluster send this command.")
        for command in (
            Command.REPLICATE_MESSAGE,
            Command.REPLICATE_SNAPSHOT,
            Command.LIST_SNAPSHOTS,
            Command.FETCH_SNAPSHOT,
            Command.CATCHUP_SNAPSHOTS,
            Command.RAFT_APPLY,
        )
    ),
    Entry(
        Command.FIND_COORDINATOR,
        misc.find_coordinator,
        "Ask which broker coordinates a group or a transactional id.",
        _GROUP,
        "group or transactional_id",
    ),
    Entry(
        Command.METADATA,
        topics.metadata,
        "Ask where the partitions of a topic are served.",
        _READ,
        "topic [probe]",
    ),
    Entry(
        Command.INTERNAL_BATCH,
        misc.refuse_internal_command,
        "Only brokers of a cluster send this command.",
    ),
    *(
        Entry(
            command,
            misc.refuse_later_command,
            "Only later upstream releases have this command.",
            _LATER_PERMISSIONS.get(command, _ADMIN),
            arguments="optional",
        )
        for command in Command
        if command > Command.HEARTBEAT_CLUSTER
    ),
)

#: Every command that has a handler. EXIT has no handler, because a client simply closes its socket.
COMMANDS: Final[Mapping[Command, Entry]] = frozendict({entry.command: entry for entry in _ENTRIES})


def required_permissions(entry: Entry, arguments: Mapping[str, str]) -> tuple[str, ...]:
    """Return the permissions that the sender needs.

    FIND_COORDINATOR needs the permission ``transaction`` if it names a transactional ID.
    """
    if entry.command == Command.FIND_COORDINATOR and any(
        arguments.get(name) for name in ("transactional_id", "txn", "transaction")
    ):
        return _TXN
    return entry.permissions
