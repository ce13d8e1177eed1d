"""A log has lost every segment that its backup has."""

import re
import shutil

import pytest
from support.operator_site import make_names
from support.repairs import repair
from support.tellers import run_teller

from cursus import layout
from inspect_db.failure import Failure
from inspect_db.salvage import salvage_with_report


def delete_closed_segments(logs, topic):
    active = max((logs / topic).glob("*.log")).stem
    for path in (logs / topic).glob("*_segment_*"):
        if not path.name.startswith(active):
            path.unlink()


def register(teller, subscription="debits", offset=1):
    teller.storage.register_group("booking", subscription, 1)
    if offset:
        teller.storage.commit_offsets("booking", "debits", {0: offset})


def commit(teller):
    teller.storage.commit_offsets("booking", "debits", {0: 2})


def recreate(teller):
    teller.recreate("debits")
    teller.publish("debits", "xyz")


def truncate(teller):
    teller.truncate("debits")
    teller.publish("debits", "xyz")


def put_back_groups(logs, name):
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    shutil.copytree(logs.with_name(name) / layout.INTERNAL_TOPIC, logs / layout.INTERNAL_TOPIC)


def cut_off_the_end_of_the_group(logs):
    """The checkpoint still shows that the log was longer."""
    for path in logs.with_name("backup").glob(f"{layout.INTERNAL_TOPIC}/*.log"):
        shutil.copy(path, logs / layout.INTERNAL_TOPIC)


def count_filled(logs, *, group=(), event=None, accident=None, same_topics=(), rebuilt=False):
    """The backup has three debits. ``group`` are the arguments of a registration, or ``None``."""
    with run_teller(logs) as teller:
        teller.publish("debits", "abc")
        if group is not None:
            register(teller, *group)
    shutil.copytree(logs, logs.with_name("older"))
    with run_teller(logs) as teller:
        teller.storage.register_group("auditing", "audit", 1)
    shutil.copytree(logs, backup := logs.with_name("backup"))
    with run_teller(logs) as teller:
        if event:
            event(teller)
        teller.storage.partition("debits", 0).roll()
        teller.publish("debits", "d")
    delete_closed_segments(logs, "debits")
    if accident:
        accident(logs)
    if rebuilt:
        status, said = repair(f"--log-dir {logs} --no-backups --execute --accept-loss")
        assert status == 0, said
    report = salvage_with_report(
        str(logs),
        str(logs.with_name("saved")),
        "debits",
        fill_from=[str(backup)],
        same_topics=same_topics,
    )
    return sum(part.records for part in report.partitions[0].filled)


CASES = {
    "a group has kept its epoch": (3, {}),
    "a pattern has offsets": (3, {"group": ("deb*",)}),
    "a pattern has no offsets": (0, {"group": ("deb*", 0), "event": recreate}),
    "no group": (0, {"group": None}),
    "no group, but confirmed": (3, {"group": None, "same_topics": ["debits"]}),
    "another topic is confirmed": (0, {"group": None, "same_topics": ["audit"]}),
    "recreated": (0, {"event": lambda it: (recreate(it), register(it))}),
    "recreated and confirmed": (0, {"event": recreate, "same_topics": ["debits"]}),
    "truncated and confirmed": (0, {"group": None, "event": truncate, "same_topics": ["debits"]}),
    "damaged groups": (0, {"event": recreate, "accident": cut_off_the_end_of_the_group}),
    "damaged groups without offsets": (
        0,
        {"group": ("debits", 0), "event": recreate, "accident": cut_off_the_end_of_the_group},
    ),
    "damaged groups, but confirmed": (
        3,
        {"event": commit, "accident": cut_off_the_end_of_the_group, "same_topics": ["debits"]},
    ),
    "lost groups, but confirmed": (
        3,
        {
            "accident": lambda it: shutil.rmtree(it / layout.INTERNAL_TOPIC),
            "same_topics": ["debits"],
        },
    ),
    "older groups without offsets": (
        0,
        {
            "group": ("debits", 0),
            "event": recreate,
            "accident": lambda it: put_back_groups(it, "older"),
        },
    ),
    "older groups": (0, {"event": recreate, "accident": lambda it: put_back_groups(it, "older")}),
}


@pytest.mark.parametrize(("expected", "history"), CASES.values(), ids=CASES)
def test_a_backup_fills_only_the_topic_that_it_was_made_of(tmp_path, expected, history):
    assert count_filled(tmp_path / "logs", **history) == expected


@pytest.mark.parametrize(("expected", "history"), CASES.values(), ids=CASES)
def test_a_rebuild_neither_adds_a_proof_nor_removes_one(tmp_path, expected, history):
    assert count_filled(tmp_path / "logs", rebuilt=True, **history) == expected


def test_a_mistyped_confirmation_is_refused(tmp_path):
    with pytest.raises(Failure, match=r"no backup has that topic; did you mean 'debits'"):
        count_filled(tmp_path / "logs", same_topics=["debts"])


def lose_the_saved_segments(site):
    """Only the orders have groups. Before the loss, billing had read 8 and mailing all 10."""
    for topic in ("orders", "receipts"):
        site.create(topic)
        site.send(topic, make_names(topic, 10))
    site.commit("billing", "orders", 4)
    site.commit("mailing", "orders", 10)
    site.back_up("backup")
    site.commit("billing", "orders", 8)
    for topic in ("orders", "receipts"):
        with site.storage() as storage:
            storage.partition(topic, 0).roll()
        site.send(topic, make_names(topic, 12, 10))
        delete_closed_segments(site.logs, topic)


@pytest.mark.slow
def test_the_steps_lead_to_every_record_in_its_order(site):
    lose_the_saved_segments(site)
    steps = " ".join(step["text"] for step in site.ask()["way_out"])
    assert '10 records from before the start of "receipts"' in steps
    assert "lost+found" not in steps
    assert "another backup" not in steps
    screen = site.run(re.search(r"`(inspect-db verdict [^`]*)`", steps)[1], allowed=(4,))
    assert "already passed" not in screen
    assert "lost" not in screen.splitlines()[-1]
    for command in re.findall(r"^ {9}(\S.*)", screen, re.MULTILINE):
        assert "already passed" not in site.run(command)
    assert site.read("orders") == make_names("orders", 12)
    assert site.read("receipts") == make_names("receipts", 12)
    assert site.read("orders", "billing") == make_names("orders", 12, 8)
    assert site.read("orders", "mailing") == make_names("orders", 12, 10)


@pytest.mark.slow
def test_a_group_gets_just_the_records_that_it_has_skipped(site):
    lose_the_saved_segments(site)
    site.commit("billing", "orders", 12)
    site.commit("mailing", "orders", 12)
    verdict = site.ask()
    missed = [(it["group"], it["records"]) for it in verdict["impact"] if it["group"]]
    assert missed == [("billing", 2)]
    warning = '"billing" (offsets 8 to 9 of orders/0)'
    assert warning in " ".join(step["text"] for step in verdict["way_out"])
    site.take(verdict)
    (folder,) = site.work.glob("cursus-repairs/*/rebuild-1")
    report = " ".join((folder / "new-report.txt").read_text().split())
    assert warning in report.replace('"orders/0"', "orders/0")
    assert 'a backup has lost records of "receipts" that this result lacks' in report.lower()
    assert site.read("orders") == make_names("orders", 12)
