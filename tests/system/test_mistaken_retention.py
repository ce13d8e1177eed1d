"""A limit of retention was lowered by mistake: from the manual to the application's bookings.

The application numbers its transfers, so the ledger is a range of numbers.
"""

import re
import shlex
import textwrap
from pathlib import Path

import pytest
from support.operator_site import make_names

PAGE = (Path(__file__).resolve().parents[2] / "docs/rare-repairs.md").read_text()
TOPIC = "transfers"
LEDGER = make_names("t", 30)


def list_blocks(heading):
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return [textwrap.dedent(it) for it in re.findall(r"\n((?:\n    .*)+)", section)]


def run_block(site, block, **variables):
    given = {"work": ".", "topic": TOPIC, "group": "billing"} | variables
    site.run("".join(f"{name}={shlex.quote(it)}\n" for name, it in given.items()) + block)


def fill(site):
    """Write two closed segments of 10 records, and an active one."""
    site.create(TOPIC)
    for start in (0, 10, 20):
        site.send(TOPIC, LEDGER[start : start + 10], roll=start < 20)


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
    with site.storage() as storage:
        storage.alter_topic(TOPIC, {"retention_bytes": 1})
        storage.partition(TOPIC, 0).apply_retention()
    page = " ".join(site.run("inspect-db verdict logs --all").split())
    assert page.startswith("STARTS CLEAN")
    missed = re.search(r'"(\w+)" will miss offsets (\d+) to (\d+) of "transfers/(\d)"', page)
    group, first, last, partition = missed.groups()
    site.run("systemctl start cursus")

    def consume(topic, group):
        return site.run(f"cursus consume {topic} --group {group} --commit --until end").split()

    booked += consume(TOPIC, "billing")
    assert booked == LEDGER[:4] + LEDGER[20:]

    raise_limit, save = list_blocks("Retention was lowered by mistake")
    run_block(site, raise_limit, hours="0", bytes="0")
    run_block(site, save, backup="backup", saved="saved")

    _, select, create, send, send_again, skip = list_blocks(
        "Deliver records that a group has missed"
    )
    run_block(site, select, saved="saved", partition=partition, first=first, last=last)
    if way == "own topic":
        run_block(site, create + send, group=group)
        booked += consume("missed-billing", "billing-missed")
    else:
        run_block(site, send_again)
        run_block(site, skip, other="mail", partition=partition)
    assert sorted(booked + consume(TOPIC, "billing")) == sorted(LEDGER)
    assert mailed + consume(TOPIC, "mail") == LEDGER
