"""Settings from before a topic became compacted must not let retention delete its live keys."""

import json
import shutil
from pathlib import Path

import pytest
from support.repairs import here, open_storage, repair

from cursus import layout
from cursus.backup.staging import back_up
from cursus.formats.record import Record
from inspect_db.cli.program import run

__all__ = ["here"]  # a fixture

MANIFEST = Path("log", layout.MANIFEST)
ACCEPT = "--log-dir log --execute --accept-loss"


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """``before`` has the policy delete. ``after`` has it again, with the compacted segment."""
    root = tmp_path_factory.mktemp("made")
    with open_storage(root / "log") as storage:
        storage.create_topic("prices", {"partitions": 1, "idempotent": True})
        storage.create_topic("news", {"partitions": 1})
        records = [Record(key=b"tea", producer_id=b"p", sequence=it) for it in (1, 2, 3)]
        storage.publish("prices", 0, records)
    back_up(str(root / "log"), str(root / "before"))
    with open_storage(root / "log") as storage:
        storage.alter_topic("prices", {"cleanup_policy": "compact"})
        storage.partition("prices", 0).roll()
        storage.compact("prices", 0)
        storage.truncate_topic("news", 1)  # this shows that an earlier manifest is outdated
    return root


def read_topics():
    return {it["name"]: it for it in json.loads(MANIFEST.read_bytes())["topics"]}


@pytest.mark.parametrize("is_lost", [True, False])
def test_a_topic_that_was_compacted_since_is_closed(is_lost, capsys):
    MANIFEST.unlink()
    if not is_lost:
        shutil.copy(Path("before", layout.MANIFEST), MANIFEST)
    run(["verdict", "log", "--fill-from", "before"])
    assert 'The files of "prices" were compacted' in " ".join(capsys.readouterr().out.split())
    status, said = repair(f"{ACCEPT} --from before")
    assert status == 0
    assert 'CLOSED: the settings of "prices" are lost' in said
    assert "COMPACTION IS LOST" not in said
    prices, news = map(read_topics().get, ("prices", "news"))
    assert prices["policy"]["retention_hours"] > 50 * 365 * 24
    assert (prices["policy"]["auth_policy"], prices["idempotent"]) == ("acl", True)
    assert news["policy"]["auth_policy"] == "open"


def test_a_compaction_that_the_backup_has_seen_closes_nothing():
    with open_storage() as storage:
        storage.alter_topic("prices", {"cleanup_policy": "delete"})
    back_up("log", "after")
    MANIFEST.unlink()
    status, said = repair(f"{ACCEPT} --from after")
    assert (status, read_topics()["prices"]["policy"]["auth_policy"]) == (0, "open"), said
