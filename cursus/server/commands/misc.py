"""AUTH, HELP, FIND_COORDINATOR, and the commands of clusters and of later releases.

Source: docs/spec/wire-v2.md, sections 7.3, 8.8 and 11.
"""

from cursus.server.context.request import Call
from cursus.server.context.responses import describe_later_feature, ok, refuse


def auth(call: Call) -> bytes:
    """Log in, and set the principal of the connection."""
    principal, token = call.get("principal"), call.get("token")
    if not principal or not token:
        raise refuse("invalid_auth", command="AUTH")
    call.services.security.log_in(call.session, principal, token)
    return ok(principal=principal, authenticated=True)


#: The commands in the order that existing clients expect.
HELP = (
    "CREATE,DELETE,TRUNCATE,LIST,PUBLISH,CONSUME,STREAM,JOIN_GROUP,SYNC_GROUP,LEAVE_GROUP,"
    "HEARTBEAT,COMMIT_OFFSET,BATCH_COMMIT,FETCH_OFFSET,LIST_OFFSETS,INIT_PRODUCER_ID,BEGIN_TXN,"
    "TXN_PUBLISH,SEND_OFFSETS_TO_TXN,END_TXN,TXN_STATUS,REGISTER_GROUP,GROUP_STATUS,LIST_GROUPS,"
    "DESCRIBE,APPEND_STREAM,READ_STREAM,SAVE_SNAPSHOT,READ_SNAPSHOT,STREAM_VERSION,METADATA,"
    "FIND_COORDINATOR,LIST_CLUSTER,CLUSTER_STATUS,ELECT_LEADER,HELP,EXIT,ALTER_TOPIC_CONFIG"
)


def help_text(_call: Call) -> bytes:
    """Return the names of the commands."""
    return ok(commands=HELP)


def find_coordinator(call: Call) -> bytes:
    """Return the broker that coordinates a group or a transaction, which is always this broker."""
    is_for_transaction = any(call.get(name) for name in ("transactional_id", "txn", "transaction"))
    if not is_for_transaction and not call.get("group"):
        raise refuse("missing_coordinator_key", command="FIND_COORDINATOR")
    host, port = call.services.address
    kind = "transaction" if is_for_transaction else "group"
    return ok(coordinator_id="standalone", coordinator_type=kind, host=host, port=port)


def refuse_cluster_query(_call: Call) -> bytes:
    """Refuse a query about a cluster, because this broker is not part of one."""
    raise refuse("distribution_not_enabled")


def refuse_cluster_command(call: Call) -> bytes:
    """Refuse a command that needs a cluster."""
    raise refuse("distribution_required", command=call.command.name)


def refuse_later_command(call: Call) -> bytes:
    """Refuse a command of later upstream releases."""
    name = call.command.name
    raise refuse("UNSUPPORTED_FEATURE", command=name, reason=describe_later_feature(name))


def refuse_internal_command(call: Call) -> bytes:
    """Refuse a command that the brokers of a cluster send each other."""
    raise refuse("internal_command_unauthorized", command=call.command.name)
