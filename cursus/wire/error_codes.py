"""The error codes in the responses of a broker.

Each code has a class and a short description. The class determines what a client must do. A client
can retry the request only if the class is *routing* or *availability*. The reference page, the
exceptions of the client and the metrics are based on this table.

The table contains all codes of Wire v2, including codes that only clusters send.

Source: docs/spec/wire-v2.md, sections 10.1 and 10.3; docs/spec/README.md, decisions 49,
50, 57 and 108.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple


class ErrorClass(IntEnum):
    """The classes of errors, with their numbers in the protocol."""

    VALIDATION = 1
    AUTHORIZATION = 2
    ROUTING = 3
    AVAILABILITY = 4
    CONFLICT = 5
    FENCING = 6
    NOT_FOUND = 7
    INTERNAL = 8

    @property
    def retryable(self) -> bool:
        """Can the same request succeed later, or on another broker?"""
        return self in {ErrorClass.ROUTING, ErrorClass.AVAILABILITY}

    @property
    def advice(self) -> str:
        """What a client must do after an error of this class."""
        return _ADVICE[self]


_ADVICE: Final[Mapping[ErrorClass, str]] = frozendict(
    {
        ErrorClass.VALIDATION: "Correct the request.",
        ErrorClass.AUTHORIZATION: "Log in, or ask for the permission.",
        ErrorClass.ROUTING: "Connect to the broker that the error names, and repeat the request.",
        ErrorClass.AVAILABILITY: "Wait, then repeat the request.",
        ErrorClass.CONFLICT: "Read the current state, then decide.",
        ErrorClass.FENCING: "Initialise the producer again, or join the group again.",
        ErrorClass.NOT_FOUND: "Create what is missing, or name something that exists.",
        ErrorClass.INTERNAL: "Report the error; the broker's log contains the cause.",
    }
)


class ErrorCode(NamedTuple):
    """An error code with its class and description."""

    code: str
    error_class: ErrorClass
    meaning: str


_VALIDATION: Final = {
    "UNSUPPORTED_FEATURE": "The broker does not have a feature that the client requires.",
    "UNSUPPORTED_PROTOCOL_VERSION": "The broker does not speak the requested protocol version.",
    "batch_decode_failed": "The batch of a PUBLISH does not follow the protocol.",
    "decode_failed": "A value of the request cannot be decoded.",
    "distribution_not_enabled": "The command needs a cluster, but this broker is not part of one.",
    "distribution_required": "The command needs a cluster, but this broker is not part of one.",
    "duplicate_partition": "The request names a partition twice.",
    "empty_command": "The request has no command.",
    "empty_messages": "The request has no records.",
    "empty_required_params": "A required field is empty.",
    "event_sourcing_not_enabled": "The topic was not created for event sourcing.",
    "fetch_batch_too_large": "The fetch asks for more records than the broker allows.",
    "fetch_wait_too_large": "The fetch asks for a longer wait than the broker allows.",
    "invalid_acks": "The value of acks is unknown, or too weak for an idempotent producer.",
    "invalid_auth": "The principal or the token is missing.",
    "invalid_batch": "The number of records to fetch is not a number above 0.",
    "invalid_batch_commit_entry": "An entry of the offsets to commit is malformed.",
    "invalid_batch_commit_format": "The request has no list of offsets to commit.",
    "invalid_commit_watermark": "The high watermark of the request is not a number.",
    "invalid_consume_syntax": "CONSUME needs a topic, a partition, an offset and a member.",
    "invalid_control_batch_bytes": "The key or value of a control record is malformed.",
    "invalid_control_batch_coordinator_epoch": "The coordinator epoch is not a number.",
    "invalid_control_batch_version": "The version of the control record is not a number.",
    "invalid_epoch": "The epoch is not a number.",
    "invalid_event_sourcing": "event_sourcing is neither true nor false.",
    "invalid_expected_revision": "The expected revision is not a number above 0.",
    "invalid_from_version": "The first version to read is not a number above 0.",
    "invalid_generation": "The generation is missing, negative or not a number.",
    "invalid_idempotent": "idempotent is neither true nor false.",
    "invalid_if_exists": "if_exists is neither true nor false.",
    "invalid_handover": "The field handover_ms or holding of a join is malformed.",
    "invalid_is_idempotent": "isIdempotent is neither true nor false.",
    "invalid_isolation": "The isolation is neither read_committed nor read_uncommitted.",
    "invalid_max_bytes": "The size of a page of events is not an unsigned number.",
    "invalid_min_in_sync_replicas": "The minimum of in-sync replicas is not possible.",
    "invalid_offset": "The offset is not an unsigned number.",
    "invalid_partition": "The partition is not a number from 0 upwards.",
    "invalid_partitions": "The number of partitions is not a number above 0.",
    "invalid_payload": "The payload of the request is malformed.",
    "invalid_payload_json": "The payload of the request is not valid JSON.",
    "invalid_producer_id": "The producer id is reserved for the broker.",
    "invalid_protocol_features": "The list of protocol features is malformed.",
    "invalid_protocol_version": "The protocol version is not a number.",
    "invalid_replication_factor": "The replication factor is not a number above 0.",
    "invalid_require_features": "The list of required features is malformed.",
    "invalid_retention_bytes": "retention_bytes is not a number.",
    "invalid_retention_hours": "retention_hours is not a number.",
    "invalid_schema_version": "The schema version is not a number.",
    "invalid_seq_num": "The sequence number is not an unsigned number.",
    "invalid_since": "since is not a whole number of seconds since 1970.",
    "invalid_snapshot_catchup_response": "A replica sent a malformed list of snapshots.",
    "invalid_snapshot_payload": "A replica sent a malformed snapshot.",
    "invalid_stream_syntax": "STREAM needs a topic, a partition and a group.",
    "invalid_through_version": "The last version to read is not an unsigned number.",
    "invalid_topic_name": "The topic name has characters that are not allowed, or is too long.",
    "invalid_topic_policy": "A policy of the topic has an unknown value.",
    "invalid_transaction_control_batch": "The control record of a transaction is malformed.",
    "invalid_transaction_control_epoch": "The control record has the wrong coordinator epoch.",
    "invalid_transaction_control_record": "The control record does not fit the transaction.",
    "invalid_transaction_marker": "The marker is neither commit nor abort.",
    "invalid_transaction_marker_producer": "The marker belongs to another producer.",
    "invalid_transaction_result": "A transaction ends with commit or abort, nothing else.",
    "invalid_transaction_state": "The transaction state is unknown.",
    "invalid_txn_offsets": "The list of offsets for the transaction is malformed.",
    "invalid_version": "The version is not an unsigned number.",
    "invalid_wait_ms": "The time to wait is not a number of milliseconds above 0.",
    "malformed_input": "The request cannot be read as a command.",
    "missing_broker": "The request names no broker.",
    "missing_coordinator_key": "The request names neither a group nor a transactional id.",
    "missing_expected_revision": "TRUNCATE needs the revision that the topic has now.",
    "missing_generation": "The request has no generation.",
    "missing_group": "The request names no group.",
    "missing_key": "The request has no key.",
    "missing_leader_fence": "The replicated write does not name its leader.",
    "missing_member": "The request names no member.",
    "missing_message": "The request has no message, or only whitespace.",
    "missing_min_in_sync_replicas": "The request has no minimum of in-sync replicas.",
    "missing_offset": "The request has no offset.",
    "missing_ownership_params": "The request lacks a group, a member or a generation.",
    "missing_partition": "The request names no partition.",
    "missing_payload": "The request has no payload.",
    "missing_producer_id": "The request names no producer.",
    "missing_protocol_version": "The request has no protocol version.",
    "missing_required_params": "A required field is missing.",
    "missing_topic": "The request names no topic.",
    "missing_transactional_id": "The request has no transactional id.",
    "missing_version": "The request has no version.",
    "no_valid_offsets": "The request has no offset that can be committed.",
    "transaction_not_open": "The transaction is not open.",
    "unknown_command": "The broker has no such command, or not with these arguments.",
    "unmarshal_failed": "A value of the request is not valid JSON.",
    "unsupported_topic_policy": "The broker does not support this policy for the topic.",
}
_AUTHORIZATION: Final = {
    "NOT_AUTHORIZED_FOR_OPERATION": "The principal lacks the permission for this command.",
    "NOT_AUTHORIZED_FOR_PARTITION": "The broker does not lead this partition.",
    "NOT_AUTHORIZED_FOR_TOPIC": "The policy of the topic does not admit the principal.",
    "authentication_failed": (
        "The principal or the token is wrong, or the broker has no logins (enable_sasl is off)."
    ),
    "authentication_required": "The connection must log in before this command.",
    "internal_auth_not_configured": "The brokers of the cluster have no common token.",
    "internal_batch_requires_token_wrapper": "An internal batch came without its token.",
    "internal_command_unauthorized": "Only brokers of a cluster may send this command.",
    "internal_topic_delete_forbidden": "Internal topics cannot be deleted.",
    "internal_topic_truncate_forbidden": "Internal topics cannot be truncated.",
    "internal_topic_write_forbidden": "Clients cannot write to internal topics.",
    "internal_txn_publish_forbidden": "Transactions cannot write to internal topics.",
    "transaction_metadata_forbidden": "PUBLISH cannot carry fields of a transaction.",
}
_ROUTING: Final = {
    "NOT_COORDINATOR": "Another broker coordinates this group or transaction.",
    "NOT_LEADER": "Another broker leads the cluster.",
    "NOT_PARTITION_LEADER": "Another broker leads this partition.",
}
_AVAILABILITY: Final = {
    "cluster_metadata_unavailable": "The metadata of the cluster cannot be read now.",
    "cluster_not_available": "The cluster is not ready.",
    "coordinator_not_available": "The coordinator of groups is not ready.",
    "fsm_not_available": "The replicated state of the cluster is not ready.",
    "insufficient_in_sync_replicas": "Too few replicas are in sync for acks=all.",
    "join_group_failed": "The member could not join the group.",
    "leader_election_result_unavailable": "The result of the election is not known yet.",
    "leader_not_found": "The partition has no leader now.",
    "no_raft_leader": "The cluster has no leader now.",
    "offset_manager_not_available": "The store of offsets is not ready.",
    "replication_unavailable": "Too few replicas answered.",
    "request_cancelled": "The request was cancelled before it had an effect.",
    "request_timeout": "The request took too long. Its outcome says if it can have had an effect.",
    "router_not_available": "The broker cannot forward requests now.",
    "storage_headroom_exhausted": "The broker's disk has too little free space for writes.",
    "topic_materialization_pending": "The topic is still being created.",
    "transaction_abort_marker_failed": "An abort marker could not be written yet.",
    "transaction_commit_failed": "The commit is not finished; repeat it with the same epoch.",
    "transaction_manager_not_available": "The coordinator of transactions is not ready.",
    "transaction_offset_materialization_failed": "The offsets of the transaction are not stored.",
    "transaction_offset_prepare_failed": "The offsets of the transaction cannot be prepared.",
    "transaction_sync_failed": "The state of the transaction could not be stored.",
}
_CONFLICT: Final = {
    "OFFSET_OUT_OF_RANGE": "The partition does not hold the requested offset.",
    "leader_election_rejected": "The proposed leader cannot lead the partition.",
    "offset_regression": "The group has already committed a higher offset.",
    "producer_reinitialization_required": "The producer must be initialised again.",
    "snapshot_version_exceeds_stream": "The snapshot is newer than the stream of its key.",
    "stream_replay_boundary_unavailable": "The aggregate does not have the last version to read.",
    "stream_replay_identity_changed": "The topic was truncated between two pages of events.",
    "topic_delete_blocked": "The topic is in use and cannot be deleted now.",
    "topic_exists": "The topic exists with other settings than the request has.",
    "topic_lifecycle_pending": "The topic is being truncated or deleted.",
    "topic_not_assigned_to_group": "The group is registered for a different topic.",
    "topic_revision_conflict": "The topic has changed since the expected revision.",
    "topic_truncate_blocked": "The topic is in use and cannot be truncated now.",
    "transaction_aborted": "The transaction has been aborted.",
    "transaction_already_committed": "The transaction has been committed.",
    "transaction_marker_partition_not_touched": "The transaction did not write to the partition.",
    "transaction_not_abortable": "The transaction is in a state that cannot be aborted.",
    "transaction_not_committing": "The transaction is not being committed.",
    "transaction_record_not_staged": "The record is not part of the transaction.",
    "version_conflict": "The stream of the key has another version than expected.",
}
_FENCING: Final = {
    "GEN_MISMATCH": "The group has a newer generation than the member.",
    "NOT_OWNER": "The partition is assigned to another member.",
    "PARTITION_LEADER_FENCED": "A newer leader has taken over the partition.",
    "STALE_LEADER_EPOCH": "The request carries the epoch of an earlier leader.",
    "STALE_TOPIC_LIFECYCLE_EPOCH": "The topic was emptied or created again in the meantime.",
    "member_not_found": "The group does not know the member.",
    "missing_topic_lifecycle_epoch": "The request has no lifecycle epoch of the topic.",
    "producer_fenced": "A newer producer uses the same transactional id.",
    "stale_producer_epoch": "The producer has an older epoch than the broker knows.",
}
_NOT_FOUND: Final = {
    "group_not_found": "The group does not exist.",
    "partition_metadata_not_found": "The cluster has no metadata of the partition.",
    "partition_not_found": "The topic has no such partition.",
    "topic_not_found": "The topic does not exist.",
    "transaction_not_found": "The transaction does not exist, or belongs to another producer.",
}
_INTERNAL: Final = {
    "alter_topic_config_failed": "The settings of the topic could not be changed.",
    "append_stream_failed": "The event could not be written.",
    "broker_error": "The records could not be written.",
    "command_failed": "The command failed; its reason is in the error.",
    "coordinator_error": "The coordinator of groups failed.",
    "create_topic_failed": "The topic could not be created or changed.",
    "delete_topic_failed": "The topic could not be deleted.",
    "empty_command_response": "The command gave no answer.",
    "events_unavailable": "Only a snapshot is left of events that the read asks for.",
    "find_coordinator_failed": "The coordinator could not be found.",
    "forward_to_coordinator_failed": "The request could not be forwarded to the coordinator.",
    "forward_to_leader_failed": "The request could not be forwarded to the leader.",
    "forward_to_partition_leader_failed": "The leader of the partition could not be reached.",
    "group_status_failed": "The state of the group cannot be shown.",
    "init_producer_failed": "The producer could not be initialised.",
    "local_processor_not_configured": "The broker cannot process its own requests.",
    "marshal_ack_failed": "The acknowledgement could not be encoded.",
    "marshal_brokers_failed": "The list of brokers could not be encoded.",
    "marshal_cluster_status_failed": "The state of the cluster could not be encoded.",
    "marshal_metadata_failed": "The description of the topic could not be encoded.",
    "marshal_snapshot_failed": "The snapshot could not be encoded.",
    "marshal_snapshots_failed": "The list of snapshots could not be encoded.",
    "marshal_status_failed": "The state of the group could not be encoded.",
    "negotiation_context_required": "The command belongs to the start of a connection.",
    "no_partitions_available": "The topic has no partitions.",
    "offset_sync_failed": "The offsets could not be stored.",
    "partition_lookup_failed": "The partition of the key could not be found.",
    "raft_apply_failed": "The cluster did not accept the change.",
    "raft_batch_apply_failed": "The cluster did not accept the changes.",
    "register_group_failed": "The group could not be registered.",
    "replica_append_failed": "A replica could not write the records.",
    "replica_index_failed": "A replica could not index the records.",
    "replica_index_prepare_failed": "A replica could not prepare its index.",
    "snapshot_catchup_failed": "The snapshots of a replica could not be brought up to date.",
    "snapshot_list_failed": "The snapshots could not be listed.",
    "snapshot_read_failed": "The snapshot could not be read.",
    "snapshot_replicate_failed": "The snapshot could not be sent to the replicas.",
    "snapshot_save_failed": "The snapshot could not be written.",
    "snapshot_store_failed": "The store of snapshots could not be opened.",
    "stream_index_failed": "The index of event streams cannot be used.",
    "topic_create_missing": "The topic was created but cannot be found.",
    "transaction_abort_failed": "The transaction could not be aborted.",
    "transaction_begin_failed": "The transaction could not begin.",
    "transaction_limit_exceeded": "The transaction has reached a limit; it can still be aborted.",
    "transaction_offsets_failed": "The offsets could not be added to the transaction.",
    "transaction_prepare_failed": "The commit could not be prepared.",
    "transaction_publish_failed": "The record could not be added to the transaction.",
    "truncate_topic_failed": "The topic could not be truncated.",
}

#: All known codes. Codes are case-sensitive.
ERROR_CODES: Final[Mapping[str, ErrorCode]] = frozendict(
    {
        code: ErrorCode(code, error_class, meaning)
        for error_class, meanings in (
            (ErrorClass.VALIDATION, _VALIDATION),
            (ErrorClass.AUTHORIZATION, _AUTHORIZATION),
            (ErrorClass.ROUTING, _ROUTING),
            (ErrorClass.AVAILABILITY, _AVAILABILITY),
            (ErrorClass.CONFLICT, _CONFLICT),
            (ErrorClass.FENCING, _FENCING),
            (ErrorClass.NOT_FOUND, _NOT_FOUND),
            (ErrorClass.INTERNAL, _INTERNAL),
        )
        for code, meaning in meanings.items()
    }
)

_VALIDATION_PREFIXES: Final = (
    "missing_",
    "invalid_",
    "empty_",
    "malformed_",
    "decode_",
    "unmarshal_",
)


def classify(code: str) -> tuple[ErrorClass, bool]:
    """Return the class of a code, and whether the request can be retried.

    An unknown code is classified by its prefix or suffix. A request that fails with an unknown code
    must not be retried.
    """
    known = ERROR_CODES.get(code)
    if known is not None:
        return known.error_class, known.error_class.retryable
    lower = code.lower()
    if lower.startswith(("not_authorized", "authorization_")):
        return ErrorClass.AUTHORIZATION, False
    if lower.endswith(("_not_found", "_missing")):
        return ErrorClass.NOT_FOUND, False
    if lower.startswith(_VALIDATION_PREFIXES):
        return ErrorClass.VALIDATION, False
    return ErrorClass.INTERNAL, False
