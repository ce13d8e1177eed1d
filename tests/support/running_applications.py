"""Connect applications to a ``Site``, and damage, repair and recover it while they run."""

import json
from contextlib import chdir, contextmanager

from cursus.client import sync
from cursus.client.network.responses import parse_assignment
from cursus.wire.frame import Command
from inspect_db.cli.program import run
from support.rides import translating


def damage(site, topic, value):
    """Change the key of a record that ``site.send()`` has written."""
    (path,) = site.logs.glob(f"{topic}/*.log")
    head, _, tail = path.read_bytes().rpartition(value)
    with path.open("r+b") as file:
        file.write(head + value.upper() + tail)


def repair(site):
    """Run the three commands of the runbook."""
    site.run("systemctl stop cursus")
    site.run("cursus repair --log-dir logs --execute --accept-loss")
    site.run("systemctl start cursus")


def recover(site, before_reset=lambda: None, before_start=lambda: None):
    """Give the records new offsets, and restore the groups only after the start.

    That reset refuses the groups that have members.
    """
    site.run("systemctl stop cursus")
    new = f"new-{len(list(site.work.glob('new-*-report.json')))}"
    words = f"recover logs -o {new} --config cursus.json --allow-missing --no-commit-offsets"
    with chdir(site.work), translating():
        assert run(words.split()) == 0
    steps = json.loads((site.work / f"{new}-report.json").read_text())["steps"]
    commands = [step["command"] for step in steps if step["command"]]
    for command in commands:
        if command.startswith("cursus offset reset"):
            before_reset()
            site.run(command, allowed=(0, 1, 3))
            return
        site.run(command)
        if command.startswith("cursus replace"):
            before_start()
    raise AssertionError(f"no step restores the offsets: {commands}")


def connect(stack, site):
    return stack.enter_context(sync.Client(site.environment["CURSUS_BROKER"]))


@contextmanager
def bare_member(client, topic, group):
    """Be a member that reads nothing. Unlike a consumer, it can join a group on a pattern."""
    fields = {"topic": topic, "group": group, "member": "bare"}
    joined = client.portal.call(client.inner.ask(Command.JOIN_GROUP, fields))
    yield
    fields["member"] = parse_assignment(joined).member
    client.portal.call(client.inner.ask(Command.LEAVE_GROUP, fields))


def open_consumer(stack, site, topic, **options):
    if "group" in options:
        options = {"commit": None, "heartbeat": 0.1, **options}
    return stack.enter_context(sync.Consumer(connect(stack, site), topic, **options))
