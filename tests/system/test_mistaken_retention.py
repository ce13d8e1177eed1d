"""A limit of retention was lowered by mistake: from the verdict to the application's bookings.

The application numbers its transfers, so the ledger is a range of numbers.
"""

import json
import os
import re
import shlex
import textwrap
import time
from pathlib import Path

import pytest
from support.operator_site import make_names

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.storage.log_settings import LogSettings

PAGE = (Path(__file__).resolve().parents[2] / "docs/rare-repairs.md").read_text()
TOPIC = "transfers"
LEDGER = make_names("t", 30)
DAY = 24 * 3600


def list_blocks(heading):
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return [textwrap.dedent(it) for it in re.findall(r"\n((?:\n    .*)+)", section)]


def run_block(site, block, **variables):
    given = {"work": ".", "topic": TOPIC, "group": "billing"} | variables
    site.run("".join(f"{name}={shlex.quote(it)}\n" for name, it in given.items()) + block)


def fill(site, partitions=1):
    """Each partition gets two closed segments of 10 records, and an active one."""
    site.create(TOPIC, partitions=partitions)
    for partition in range(partitions):
        for start in (0, 10, 20):
            site.send(TOPIC, LEDGER[start : start + 10], partition=partition, roll=start < 20)


def alter(site, *changes, topic=TOPIC):
    """Make each change, and let retention run after it."""
    with site.storage() as storage:
        for change in changes:
            storage.alter_topic(topic, change)
            for partition in range(storage.topics[topic].partitions):
                storage.partition(topic, partition).apply_retention()


def make_the_mistake(site, topic=TOPIC):
    alter(site, {"retention_bytes": 1}, {"retention_bytes": 0}, topic=topic)


def find_offer(verdict):
    [offer] = (it for it in verdict["offers"] if it["kind"] == "more_records")
    return offer


def list_named(text):
    return dict(re.findall(r'"(\S+)" \((offsets? [^)]*)\)', " ".join(text.split())))


@pytest.mark.slow
def test_the_step_names_what_each_group_may_have_missed(site):
    fill(site)
    for group, offset in (("billing", 2), ("mail", 30), ("stopped", 11)):
        site.commit(group, TOPIC, offset)
    site.commit("elsewhere", "first", 0)
    site.back_up("backup")
    site.commit("billing", TOPIC, 4)
    site.commit("stopped", TOPIC, 19)
    site.commit("pattern", TOPIC, 7, pattern="trans*")
    with site.storage() as storage:
        storage.register_group("unstarted", TOPIC, 1)
        storage.register_group("default-group", TOPIC, 1)
    make_the_mistake(site)
    site.commit("billing", TOPIC, 30)
    assert list_named(find_offer(site.ask())["text"]) == {
        "billing": "offsets 4 to 19 of transfers/0",
        "pattern": "offsets 7 to 19 of transfers/0",
        "stopped": "offset 19 of transfers/0",
        "unstarted": "offsets 0 to 19 of transfers/0",
    }


@pytest.mark.slow
def test_a_commit_between_two_deletions_does_not_hide_the_first_one(site):
    site.create(TOPIC)
    site.send(TOPIC, LEDGER[:10], roll=True)
    site.send(TOPIC, LEDGER[10:15])
    site.commit("billing", TOPIC, 4)
    site.back_up("backup")
    alter(site, {"retention_bytes": 1})
    site.send(TOPIC, LEDGER[15:20], roll=True)
    site.commit("billing", TOPIC, 18)  # it has jumped from 4 to 10
    site.send(TOPIC, LEDGER[20:])
    site.commit("billing", TOPIC, 30)
    make_the_mistake(site)
    named = list_named(find_offer(site.ask())["text"])
    assert named == {"billing": "offsets 4 to 14 of transfers/0"}


@pytest.mark.slow
def test_no_range_is_cut_off_or_hidden_behind_the_step_of_another_topic(site):
    fill(site, partitions=7)
    site.create("audit")
    site.send("audit", ["old"], roll=True)
    site.send("audit", ["new"])
    site.commit("billing", TOPIC, *range(7))
    site.back_up("backup")
    make_the_mistake(site, "audit")
    make_the_mistake(site)
    ranges = ", ".join(f"offsets {number} to 19 of transfers/{number}" for number in range(7))
    assert list_named(site.verdict("")) == {"billing": ranges}


@pytest.mark.slow
def test_only_offsets_that_the_backup_has_are_named(site):
    site.create(TOPIC)
    site.send(TOPIC, LEDGER[:10], roll=True)
    site.send(TOPIC, LEDGER[10:13])
    site.commit("billing", TOPIC, 4)
    site.back_up("backup")
    site.send(TOPIC, LEDGER[13:20], roll=True)
    site.send(TOPIC, LEDGER[20:])
    make_the_mistake(site)
    named = list_named(find_offer(site.ask())["text"])
    assert named == {"billing": "offsets 4 to 12 of transfers/0"}


@pytest.mark.slow
@pytest.mark.parametrize("changes", [0, 1, 2])
def test_ordinary_retention_beside_an_old_backup_gets_no_warning(site, changes):
    """Two other changes could hide one of a limit, so the age of the records must decide."""
    fill(site)
    site.commit("billing", TOPIC, 4)
    for segment in sorted((site.logs / TOPIC).glob("*.log"))[:2] if changes == 2 else ():
        os.utime(segment, (time.time() - 8 * DAY,) * 2)
    site.back_up("backup")
    site.commit("billing", TOPIC, 30)
    alter(site, *({"partitioner": name} for name in ("round_robin", "hash_key")[:changes]))
    # The limit of the broker, which the verdict is not told.
    settings = Settings(log=LogSettings(log_retention_bytes=1))
    with BlockingRuntime.start(str(site.logs), settings) as runtime:
        runtime.storage.partition(TOPIC, 0).apply_retention()
    verdict = json.loads(site.run("inspect-db verdict logs --fill-from backup --json"))
    assert verdict["offers"]
    assert not any("billing" in it["text"] for it in verdict["offers"])


@pytest.mark.slow
@pytest.mark.parametrize("way", ["own topic", "same topic"])
def test_the_manual_leads_to_every_booking_once(site, way):
    fill(site)
    for group in ("billing", "mail"):
        site.commit(group, TOPIC, 0)
    site.run("systemctl start cursus")
    booked = site.run(f"cursus consume {TOPIC} --group billing --commit --count 4").split()
    mailed = site.run(f"cursus consume {TOPIC} --group mail --commit --until end").split()
    site.run("cursus backup --log-dir logs -o backup")
    site.run("systemctl stop cursus")
    alter(site, {"retention_bytes": 1})
    site.run("systemctl start cursus")

    def consume(topic, group):
        return site.run(f"cursus consume {topic} --group {group} --commit --until end").split()

    booked += consume(TOPIC, "billing")
    assert booked == LEDGER[:4] + LEDGER[20:]

    raise_limit, ask = list_blocks("Retention was lowered by mistake")
    run_block(site, raise_limit, hours="0", bytes="0")
    run_block(site, ask.rstrip() + " > page", dir="logs", config="cursus.json", backup="backup")
    page = (site.work / "page").read_text()
    assert page.startswith("STARTS CLEAN")
    [(group, place)] = list_named(page).items()
    first, last, partition = re.findall(r"\d+", place)
    salvage = re.search(r"inspect-db salvage .* -o (\S+)", page)
    site.run(salvage[0])

    select, _, create, send, send_again, skip = list_blocks(
        "Deliver records that a group has missed"
    )
    run_block(site, select, saved=salvage[1], partition=partition, first=first, last=last)
    if way == "own topic":
        run_block(site, create + send, group=group)
        booked += consume("missed-billing", "billing-missed")
    else:
        run_block(site, send_again)
        run_block(site, skip, other="mail", partition=partition)
    assert sorted(booked + consume(TOPIC, "billing")) == sorted(LEDGER)
    assert mailed + consume(TOPIC, "mail") == LEDGER
