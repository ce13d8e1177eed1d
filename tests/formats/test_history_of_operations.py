"""The lines of the history of operations, and the limit on its size."""

from datetime import UTC, datetime, timedelta

import pytest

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


def test_resets_push_out_no_operation_on_a_topic():
    reset = history.encode([Operation(NOON, "offsets_reset", group="g" * 1000)])
    assert CHANGE in history.extend(CHANGE, reset * 9000)


def test_a_huge_line_loses_only_its_values():
    huge = Operation(NOON, "topic_changed", "orders", revision=3, new={"read_acl": ["x" * 9**7]})
    assert history.extend(CHANGE, history.encode([huge, huge])) == CHANGE + 2 * (
        b'{"at":"2027-01-05T12:00:00Z","kind":"topic_changed","topic":"orders","revision":3,'
        b'"details":{"too_long":true}}\n'
    )


@pytest.mark.parametrize(
    "dropped",
    [
        b'{"restored_at": "2027-01-06T00:00:00Z"}'.ljust(9 << 20),
        b'{"at":"2027-01-06T00:00:00Z","kind":"forgotten"}\n' + CHANGE[:-1].ljust(9 << 20),
    ],
    ids=["restore", "later mark"],
)
def test_the_mark_has_the_latest_time_of_all_that_is_dropped(dropped):
    mark = b'{"at":"2027-01-06T00:00:00Z","kind":"forgotten"}\n'
    assert history.extend(dropped, CHANGE) == mark + CHANGE
