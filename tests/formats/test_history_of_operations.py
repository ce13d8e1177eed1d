"""The lines of the history of operations, and the limit on its size."""

from datetime import UTC, datetime, timedelta

from cursus.formats import history
from cursus.formats.history import Actor, Operation
from cursus.formats.recovery import restore_history
from cursus.formats.recovery.restore_history import LostRange, Restore

NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)
CHANGE = (
    b'{"at":"2027-01-05T12:00:00Z","kind":"topic_changed","topic":"orders","epoch":1,"revision":2,'
    b'"old":{"partitions":1},"new":{"partitions":2},"by":{"principal":"ad\\u00e1"}}\n'
)


def test_an_operation_is_one_line_of_ascii():
    values = {"old": {"partitions": 1}, "new": {"partitions": 2}, "by": Actor(principal="adá")}
    operation = Operation(NOON, "topic_changed", "orders", epoch=1, revision=2, **values)
    assert history.encode([operation]) == CHANGE
    assert list(history.decode(b"\0\0\n" + CHANGE)) == [(3, operation)]


def test_a_torn_line_does_not_swallow_the_next():
    assert history.extend(CHANGE[:20], CHANGE) == CHANGE[:20] + b"\n" + CHANGE


def test_topics_that_come_and_go_push_out_no_restore_and_no_repair():
    lost = [LostRange("orders", 1, 0, 5, 6, "damaged", NOON)]
    data = restore_history.append(b"", Restore(NOON, None, "/new", None, "rebuild"), lost)
    data = history.extend(data, history.encode([Operation(NOON, "repair", "orders")]))
    # The longest name, so that 10,000 topics exceed the limit. It imitates the protected lines.
    name, padding = '"restored_at":"kind":"repair"'.ljust(249), {"read_acl": ["x" * 100]}
    topics = [
        Operation(NOON + timedelta(seconds=number), kind, name, old=padding)
        for number in range(10_000)
        for kind in ("topic_created", "topic_deleted")
    ]
    data = history.extend(data, history.encode(topics))

    assert len(data) <= 8 * 1024 * 1024
    assert [it.source for _, it in restore_history.decode(data)] == ["/new"]
    assert restore_history.decode_lost(data) == lost
    forgotten, repair, *kept = (it for _, it in history.decode(data))
    assert (repair.kind, kept) == ("repair", topics[-len(kept) :])
    assert (forgotten.kind, forgotten.at) == ("forgotten", topics[-len(kept) - 1].at)
