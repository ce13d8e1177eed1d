"""A log has lost its start, and no copy is at hand."""

import pytest
from support.repairs import FIRST, SECOND, here, made, open_storage, repair
from support.rides import ONE_COMMAND, list_programs, verdict_document

import inspect_db
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures


@pytest.mark.parametrize("is_passed", [False, True])
@pytest.mark.parametrize("has_index", [False, True])
def test_the_repair_ends_the_alarm_and_keeps_the_offsets(is_passed, has_index):
    for path in FIRST.parent.glob(FIRST.name if has_index else f"{FIRST.stem}.*"):
        path.unlink()
    if is_passed:
        with open_storage(log_retention_bytes=1) as broker:
            broker.retain("orders", 0)
        assert not SECOND.exists()
    document = verdict_document("log", *(["fresh"] if is_passed else []))
    text = " ".join(step["text"] for step in document["way_out"])
    assert document["verdict"] == "starts_with_damage"
    assert ("docs/upgrading.md" in text, "lost+found" in text) == (not is_passed, not is_passed)
    assert [it["records"] for it in document["offers"]] == ([10] if is_passed else [])
    assert (document["remedy"], list_programs(document)) == ("rebuild", ONE_COMMAND)
    (command,) = (it["command"] for it in document["way_out"] if "--execute" in str(it["command"]))
    options = command.removeprefix("cursus repair")
    assert [repair(it)[0] for it in (options, f"{options} --accept-loss")] == [3, 0]
    assert run(["verdict", "log"]) == 0
    assert run(["build", "log", "-o", "log.db"]) == 0
    with inspect_db.open("log.db") as database:
        sql = "select first_offset, last_offset, reason, lost_at is not null from lost_offsets"
        assert database.sql(sql).rows == [(0, 9, "missing", 1)]
    assert repair()[0] == 0  # with a backup, which must not bring back what would have expired
    with open_storage() as broker:
        records = broker.partition("orders", 0).records()
        assert [it.offset for it in records] == [*range(20 if is_passed else 0, 30)]
