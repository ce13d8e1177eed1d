"""Write a store with a known history of operations, for the tests of the pages."""

from datetime import UTC, datetime

from cursus import layout
from cursus.formats import history
from cursus.formats.history import Actor, Operation
from support.restored_stores import HOUR, HourlyStore
from support.timed_stores import START

ADA = Actor(principal="ada", address="10.0.0.7")
NOBODY = Actor(address="10.0.0.9")
BOB = Actor(account="root", sudo_user="bob")
#: It undid the hours 4 to 6.
RESTORE = (
    b'{"restored_at":"2026-09-08T14:00:00Z","went_back_to":"2026-09-08T12:00:00Z",'
    b'"source":"/backups/<b>","archive":"/archive","kind":"restore",'
    b'"by":{"account":"root","sudo_user":"bob"},"moved_groups":1}\n'
)
#: As 0.33.0 wrote it.
OLD_RESTORE = (
    b'{"restored_at":"2026-09-08T08:30:00Z","went_back_to":null,"source":"/new","archive":null}\n'
)


def line(hour, kind, topic=None, by=ADA, **members):
    time = datetime.fromtimestamp(START + hour * HOUR, UTC)
    return history.encode([Operation(time, kind, topic, by=by, **members)])


def write_operated_store(log_dir, more_lines=b""):
    """``orders`` and its group ``billing`` exist. Only the history knows ``carts`` and ``mail``."""
    store = HourlyStore(log_dir)
    with store.running() as storage:
        store.work([1, 2, 3, 4, 7, 8, 9], "billing")
        storage.create_topic("quiet", {"partitions": 1})
    week, hour = {"retention_hours": 168}, {"retention_hours": 1}
    lines = [
        OLD_RESTORE,
        line(1, "topic_created", "orders", epoch=1, revision=1, new={"partitions": 2} | week),
        line(2, "topic_changed", "orders", NOBODY, epoch=1, revision=2, old=week, new=hour),
        line(
            3, "topic_deleted", "carts", details={"offsets": {"0": [0, 5]}, "groups": {"mail": 1}}
        ),
        RESTORE,
        line(6, "group_moved", "orders", BOB, group="billing", old={"0": 1006}, new={"0": 4}),
        line(7, "repair", "orders", Actor(account="root"), partition=1, details={"records": 3}),
        line(8, "offsets_reset", "orders", group="billing", old={"1": None}, new={"1": 6}),
    ]
    (log_dir / layout.RESTORE_HISTORY).write_bytes(b"".join(lines) + more_lines)
    return log_dir
