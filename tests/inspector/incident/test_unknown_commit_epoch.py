"""A commit in the journal without a captured epoch counts only for a group's first registration."""

import pytest
from support.rides import verdict_document

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.metadata.journal import StagedOffset
from cursus.replay.checks.journal_commits import commit_applies
from inspect_db.check.judgement import open_and_check


def commit_without_epoch(storage, offset):
    now = this_machine().moment()
    state = {"id": "old", "producer": "txn-old", "epoch": 0, "created_at": now, "updated_at": now}
    state["offsets"] = [StagedOffset("rides", "notify", "m", 1, 0, offset, 0)]
    storage.journal_append(state | {"state": "committed", "revision": 1})


@pytest.mark.parametrize("registered_again", [False, True])
def test_it_moves_only_the_first_registration(logs, registered_again):
    with BlockingRuntime.start(str(logs)) as runtime:
        commit_without_epoch(runtime.storage, 25)  # __consumer_offsets has 13
        if registered_again:
            runtime.storage.delete_group("notify")
            runtime.storage.register_group("notify", "rides", 1)
            runtime.storage.commit_offsets("notify", "rides", {0: 3})
    document = verdict_document(logs)
    codes = {item["code"] for item in document["findings"]}
    assert ("committed_offset_behind_journal" in codes) is not registered_again
    assert document["remedy"] == ("none" if registered_again else "rebuild")
    with open_and_check(str(logs)) as (_, plan):
        assert (
            plan.journal.commits["notify"].are_valid_for("notify", plan.consumers)
            is not registered_again
        )


@pytest.mark.parametrize(
    ("captured", "group", "applies"),
    [(0, 1, True), (0, 3, False), (1, 1, True), (1, 3, False), (3, 3, True), (3, 1, True)],
)
def test_a_commit_applies_unless_its_registration_has_ended(captured, group, applies):
    assert commit_applies(captured, group) is applies
