"""A commit beyond the end of the log is refused, because the group would skip future records."""

import pytest

from cursus.client import InvalidRequest, sync

BEYOND_END = "offset 11 is beyond the end 10 of t partition 0"


def test_a_consumer_commits_up_to_the_end_and_no_further(jobs):
    with sync.Consumer(jobs.observer, "t", group="skipping", commit=None) as consumer:
        with pytest.raises(InvalidRequest, match=BEYOND_END) as refusal:
            consumer.commit({0: 11})
        assert refusal.value.code == "invalid_offset"
        assert jobs.observer.committed("skipping", "t", 0) == 0
        consumer.commit({0: 10})
    assert jobs.observer.committed("skipping", "t", 0) == 10


def test_a_transaction_commits_up_to_the_end_and_no_further(jobs):
    def commit(offset):
        with jobs.observer.transaction("skipper") as transaction:
            transaction.send_offsets("t", "staged", member, generation, {0: offset})

    with sync.Consumer(jobs.observer, "t", group="staged", commit=None) as consumer:
        member, generation = consumer.inner.assignment.member, consumer.inner.assignment.generation
        with pytest.raises(InvalidRequest, match=BEYOND_END):
            commit(11)
        assert jobs.observer.committed("staged", "t", 0) == 0
        commit(10)
    assert jobs.observer.committed("staged", "t", 0) == 10
