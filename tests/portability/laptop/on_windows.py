"""A user's tests in the imitation of Windows. ``test_other_systems.py`` prepares and runs them."""

import asyncio
import importlib
import json
import os
import shutil
from pathlib import Path

import pytest

import inspect_db
from cursus.cli.main import TASKS as CURSUS_TASKS
from inspect_db.cli.program import TASKS as INSPECTOR_TASKS
from inspect_db.failure import Failure

HERE = Path(__file__).parent
BROKER = os.environ["BROKER_ON_LINUX"]
ENDING = (
    " needs Linux or macOS; on Windows, use WSL, "
    "because only the Python client and reading a built database work there"
)
COUNT = "select count(*) as n from records where topic = 'parcels'"
READING = [
    "diff",
    "digest",
    "findings",
    "inventory",
    "metadata",
    "queries",
    "query",
    "serve",
    "shell",
    "verdict",
]


@pytest.fixture(autouse=True)
def _evidence(tmp_path):
    for name in ("a.db", "old.db", "logs.tar.gz"):
        shutil.copy(HERE / name, tmp_path)
    (tmp_path / "logs").symlink_to(HERE / "logs")


def test_this_is_the_imitation():
    from cursus.evidence.fs import files

    assert not hasattr(files.os, "pread")
    assert not hasattr(files.os, "O_NOFOLLOW")


def test_the_blocking_client():
    from cursus.client.sync import Client, Consumer, Producer

    with Client(BROKER) as client:
        client.create_topic("bills", partitions=1)
        with Producer(client) as producer:
            assert producer.send("bills", b"42\r\n\x1a", key="k").offset == 0
        with Consumer(client, "bills", group="readers", until="end") as bills:
            assert [bill.value for bill in bills] == [b"42\r\n\x1a"]


def test_the_asynchronous_and_the_official_client():
    import cursus
    from cursus.client import Client

    async def create():
        async with Client(BROKER) as client:
            await client.create_topic("notes", partitions=1)

    asyncio.run(create())
    assert all(getattr(cursus, name) for name in cursus.__all__)
    with cursus.Producer(
        cursus.ProducerConfig(brokers=[BROKER], topic="notes", partitions=1)
    ) as producer:
        producer.send("one")
        producer.flush()
    assert cursus.OffsetClient([BROKER]).list_offsets("notes")[0].leo == 1


def test_the_commands_that_read_a_database(run):
    assert json.loads(run("inspect-db query a.db --json --sql", COUNT)[1]) == [{"n": 4}]
    assert run("inspect-db query old.db --csv --sql", "select 1 as n from build")[1] == "n\n1\n"
    for line, shown in {
        "query a.db unread -p group=readers": "parcels",
        "queries": "unread",
        "verdict a.db": "STARTS CLEAN",
        "findings a.db --json": "[",
        "inventory a.db": "partition_0.hwm",
        "digest a.db --tables": "topics",
        "diff a.db a.db": "",
        "metadata a.db": "committed_offsets",
    }.items():
        code, out, err = run(f"inspect-db {line}")
        assert code == 0, err
        assert shown in out, line


def test_the_shell(run, monkeypatch, tmp_path):
    (tmp_path / "typed").write_text(f"{COUNT};\n")
    with (tmp_path / "typed").open() as typed:
        monkeypatch.setattr("sys.stdin", typed)
        code, out, _ = run("inspect-db shell a.db")
    assert (code, out.split()[-1]) == (0, "4")


def test_a_header_with_the_end_of_a_text_file_is_read_whole(tmp_path):
    data = bytearray((tmp_path / "a.db").read_bytes())
    data[24:28] = data[92:96] = b"\r\n\x1a\0"  # the number of changes
    (tmp_path / "a.db").write_bytes(data)
    with inspect_db.open(tmp_path / "a.db") as database:
        assert database.sql(COUNT).rows == [(4,)]


def test_the_python_interface(tmp_path):
    from inspect_db import models

    path = str(tmp_path / "a.db")
    with inspect_db.open(path, attached={"old": str(tmp_path / "old.db")}) as database:
        assert database.judgement.verdict == "starts_clean"
        assert database.sql("select count(*) from old.build").rows == [(1,)]
    with models.engine(path).connect() as connection:
        assert connection.exec_driver_sql(COUNT).all() == [(4,)]


def test_the_pages(browse):
    paths = ["/-/cursus/a", "/-/cursus/a/topic/parcels", "/a/records.json"]
    for status, text in browse("a.db", paths):
        assert status == 200
        assert "parcels" in text


def test_datasette_with_evidence_says_why_it_shows_no_payload(tmp_path, monkeypatch):
    from inspect_db.datasette import server

    monkeypatch.setenv(server.EVIDENCE, "")
    monkeypatch.setattr(server, "TIME_LIMIT_MS", 60_000)
    datasette = server.instance(str(tmp_path / "a.db"), str(HERE / "logs"))
    asked = {"sql": "select payload(file_id, position) from records"}
    page = asyncio.run(datasette.client.get("/a.json", params=asked, follow_redirects=True))
    assert f"reading a log directory{ENDING}" in page.text


def test_every_other_command_ends_with_one_sentence(run):
    def names(tasks):
        return [name for task in tasks.values() for name in task]

    lines = [f"cursus {name}" for name in names(CURSUS_TASKS)]
    lines += [f"inspect-db {it}" for it in names(INSPECTOR_TASKS) if it not in READING]
    for line in ("cursus-storage", *lines):
        code, out, err = run(line, "logs")
        assert (code, out, err.lower()) == (1, "", f"error: `{line}`{ENDING}\n".lower())
    for program in ("cursus", "inspect-db"):
        assert run(program, "--help")[0] == run(program, "--version")[0] == 0


@pytest.mark.parametrize("named", ["logs", "logs.tar.gz", "logs.tar.gz/logs"])
def test_other_evidence_ends_with_one_sentence(run, named):
    for line in (
        *(f"{name} {named}" for name in ("verdict", "findings", "inventory", "shell")),
        f"query {named} unread",
        f"diff a.db {named}",
        f"query a.db unread --evidence {named}",
        f"serve {named} --host 127.0.0.1 --port 0",
        f"serve a.db --evidence {named} --host 127.0.0.1 --port 0",
    ):
        sentence = f"error: {named} is not a database, and other evidence{ENDING}\n"
        assert run(f"inspect-db {line}") == (1, "", sentence), line


def test_the_functions_for_log_directories_raise_one_sentence(tmp_path):
    with pytest.raises(Failure, match=f"{ENDING}$"):
        inspect_db.build(HERE / "logs", tmp_path / "b.db")
    with pytest.raises(Failure, match=f"{ENDING}$"):
        inspect_db.open(tmp_path / "a.db", evidence=HERE / "logs")


@pytest.mark.parametrize("module", os.environ["PUBLIC_MODULES"].split())
def test_a_public_module_is_imported_or_refused(module):
    if module.startswith(("cursus.broker", "cursus.storage", "cursus.testing")):
        with pytest.raises(ImportError, match=f"{ENDING}$"):
            importlib.import_module(module)
    else:
        importlib.import_module(module)


def test_refused_copy(cursus_case):
    pytest.fail("the fixture must refuse")


def test_refused_broker(cursus_broker):
    pytest.fail("the fixture must refuse")
