"""The manual's table of permissions is true: a task needs all that are listed, and no others."""

import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import combinations, count
from pathlib import Path

import pytest

from cursus.cli.main import run
from cursus.client import PermissionDenied
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.testing import Broker

PAGE = Path(__file__).resolve().parents[2] / "docs" / "configuration.md"
PERMISSIONS = ("admin", "group", "topic.read", "topic.write", "transaction")
Way = Callable[[Client, str], object] | str


def produce(client: Client, topic: str) -> None:
    with Producer(client) as producer:
        producer.send(topic, "x")


def consume(client: Client, topic: str, group: str | None = None) -> None:
    with Consumer(client, topic, group=group, until="end") as records:
        assert len(list(records)) == 1


def write_transaction(client: Client, topic: str) -> None:
    with client.transaction(topic) as transaction:
        transaction.put(topic, "x")


def transform(client: Client, topic: str) -> None:
    with Consumer(client, topic, group=topic, commit=None) as records:
        records.get(60)
        with client.transaction(topic, consumer=records) as transaction:
            transaction.put(topic, "x")


def write_events(client: Client, topic: str) -> None:
    EventStore(client, topic).append("new", "x", version=1)
    EventStore(client, topic).save_snapshot("new", "x", version=1)


def load_events(client: Client, topic: str) -> None:
    assert len(EventStore(client, topic).read("a").events) == 1


#: The ways to do each task: a function, or the words after ``cursus``. NAME is a topic with one
#: record, and also a group and a transactional ID.
TASKS: dict[str, list[Way]] = {
    "Produce with `Producer` or `cursus produce`": [produce, "produce NAME --whole -f FILE"],
    "Consume, with or without a group": [
        consume,
        partial(consume, group="new"),
        "consume NAME --until end",
        "consume NAME --until end --group NAME --commit",
    ],
    "Write records in a transaction": [write_transaction],
    "Consume and write in one transaction": [transform],
    "Show or abort a transaction": ["txn status NAME", "txn abort NAME"],
    "Append an event with a given version, or save a snapshot": [
        write_events,
        "aggregate append NAME a x --version 2",
        "aggregate snapshot NAME a x --version 1",
    ],
    "Append an event with `cursus aggregate append`, without `--version`": [
        "aggregate append NAME a x"
    ],
    "Load the events or the version of an aggregate": [
        load_events,
        "aggregate read NAME a",
        "aggregate version NAME a",
    ],
    "List or describe topics": ["topic list", "topic describe NAME"],
    "Create, change or delete a topic with `Client`": [
        lambda client, topic: client.create_topic(f"new-{topic}"),
        lambda client, topic: client.alter_topic(topic, partitions=2),
        Client.delete_topic,
    ],
    "`cursus topic create` or `cursus topic alter`": [
        "topic create new-NAME",
        "topic alter NAME --partitions 2 --yes",
    ],
    "`cursus topic delete` or `cursus topic truncate`": [
        "topic delete NAME --yes",
        "topic truncate NAME --yes",
    ],
    "List or register groups": ["group list", "group register new-NAME NAME"],
    "Show the lag of one group or of all groups": [
        "group describe NAME",
        "offset get NAME",
        "offset get",
    ],
    "Move the offsets of a group": ["offset reset NAME --to latest --execute"],
}
NAMES = (f"t{number}" for number in count())


def read_table() -> dict[str, set[str]]:
    """Return the permissions of each task, as the manual lists them."""
    table = PAGE.read_text("utf-8").partition("| Task | Permissions |\n")[2].partition("\n\n")[0]
    rows = re.findall(r"^\| (.+) \| (.+) \|$", table, re.MULTILINE)
    return {task: set(re.findall("`(.+?)`", permissions)) for task, permissions in rows}


def name_user(permissions: Iterable[str]) -> str:
    return "+".join(sorted(permissions))


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    """A broker with a user for each set of permissions."""
    sets = [chosen for size in range(1, 6) for chosen in combinations(PERMISSIONS, size)]
    users = [
        {"principal": name_user(chosen), "token": "secret", "permissions": list(chosen)}
        for chosen in sets
    ]
    log_dir = tmp_path_factory.mktemp("permissions") / "logs"
    with Broker(log_dir, enable_sasl=True, sasl_users=users) as running:
        yield running


def log_in(broker: Broker, permissions: Iterable[str]) -> Client:
    return Client(broker.address, principal=name_user(permissions), token="secret")


def prepare_topic(broker: Broker, *, event_sourcing: bool) -> str:
    """Create what NAME stands for, and return that name."""
    name = next(NAMES)
    with log_in(broker, PERMISSIONS) as client:
        client.create_topic(name, partitions=1, event_sourcing=event_sourcing)
        client.register_group(name, name)
        if event_sourcing:
            EventStore(client, name).append("a", "x", version=1)
        else:
            produce(client, name)
        with client.transaction(name) as transaction:
            transaction.abort()
    return name


@pytest.fixture
def cursus(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """Run a command, with a login if ``permissions`` is not empty. Return its exit code."""

    def call(*words: str, permissions: Collection[str] = ()) -> int:
        login = ["--principal", name_user(permissions), "--token", "secret"] if permissions else []
        monkeypatch.setenv("CURSUS_BROKER", broker.address)
        monkeypatch.setattr(sys, "argv", ["cursus", *words, *login])
        return run()

    return call


def test_every_task_of_the_manual_is_tested() -> None:
    assert list(read_table()) == list(TASKS)


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
def test_a_task_needs_exactly_its_permissions(task, broker, cursus, capfd) -> None:
    def find_error(way: Way, name: str, permissions: set[str]) -> str | None:
        if isinstance(way, str):
            words = [
                {"FILE": __file__}.get(word, word) for word in way.replace("NAME", name).split()
            ]
            status, errors = cursus(*words, permissions=permissions), capfd.readouterr().err
            return errors if status else None
        try:
            with log_in(broker, permissions) as client:
                way(client, name)
        except PermissionDenied as error:
            return str(error)
        return None

    listed = read_table()[task]
    for way in TASKS[task]:
        name = prepare_topic(broker, event_sourcing="event" in task)
        for permission in sorted(listed):
            error = find_error(way, name, set(PERMISSIONS) - {permission})
            assert re.search(f"lacks the permission {permission}|may not read", str(error)), way
        assert find_error(way, name, listed) is None, way


@pytest.mark.slow
def test_ping_and_backup_need_no_login(broker, cursus, tmp_path) -> None:
    prepare_topic(broker, event_sourcing=False)
    assert cursus("ping") == 0
    assert cursus("ping", permissions=["group"]) == 0
    assert cursus("ping", "--principal", "group", "--token", "wrong") == 1
    assert cursus("backup", "--log-dir", str(broker.log_dir), "-o", str(tmp_path / "copy")) == 0
