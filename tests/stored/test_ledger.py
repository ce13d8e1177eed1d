"""Each kind of data that a user of 0.33.0 has stored opens with everything that clients had sent.

``ledger-0.33.0.tar.xz`` has the files of one broker, and some databases and cases of 0.27.0. Its
``ledger.json`` lists what was sent until the ``first`` and the ``last`` backup, so no expected
value comes from a reader. A record is ``[topic, partition, offset, key, payload]``, in hex.
"""

import json
import os
import shutil
import subprocess
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml
from support.archives import unpack_tar
from support.warm_commands import warm_commands

import inspect_db
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.testing import Broker
from inspect_db.fixtures.runner import check
from inspect_db.fixtures.update import update_case

pytestmark = pytest.mark.slow

#: The ledger leaves out the group that a broker creates by itself.
SENT_GROUPS = "group_name <> 'default-group'"
OFFSETS = f"""select group_name || ' ' || topic || ' ' || partition as name, committed_offset
    from committed_offsets where {SENT_GROUPS}"""
RELEASES = pytest.mark.parametrize("release", [".", "0.27.0"], ids=["0.33.0", "0.27.0"])


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ledger")
    unpack_tar(Path(__file__).with_name("ledger-0.33.0.tar.xz"), folder)
    yield folder / "stored"
    shutil.rmtree(folder)  # its indexes have 80 MB of zeros


@pytest.fixture(scope="module")
def ledger(stored):
    return read_ledger(stored)


def read_ledger(folder):
    return json.loads((folder / "ledger.json").read_text())


def run(program, *words, **options):
    command = [warm_commands() / program, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


# -- what a broker serves ----------------------------------------------------------------


@pytest.fixture
def serve(stored, ledger, tmp_path):
    """Start a broker with the stored settings on ``data``. Yield a client and options to log in."""
    settings = yaml.safe_load((stored / "cursus.yaml").read_text())["broker"]
    del settings["host"], settings["log_dir"]

    @contextmanager
    def start():
        with (
            Broker(tmp_path / "data", **settings) as broker,
            Client(broker.address, principal="operator", token=ledger["token"]) as client,
        ):
            token = f"--token-file={stored}/operator.token"
            yield client, [f"--broker={broker.address}", "--principal=operator", token]

    return start


def install(stored, source, tmp_path):
    (tmp_path / "data").mkdir()
    options = ["--log-dir=data", "--archive=old", f"--config={stored}/cursus.yaml", "--execute"]
    run("cursus", "replace", "--with", source, *options, cwd=tmp_path)


def count_partitions(client):
    return {name: len(client.offsets(name)) for name in client.topics() if name[:2] != "__"}


def assert_serves(client, ledger, state):
    assert count_partitions(client) == {name: it[0] for name, it in ledger["topics"].items()}
    records = []
    for topic in ledger["topics"]:
        with Consumer(client, topic, start="earliest", until="end") as consumer:
            for it in consumer:
                key = it.key or b""
                records.append([topic, it.partition, it.offset, key.hex(), it.value.hex()])
    assert sorted(records) == state["records"]
    for name, offset in state["offsets"].items():
        group, topic, partition = name.split()
        assert client.committed(group, topic, int(partition)) == offset, name
    for name, events in state["aggregates"].items():
        history = EventStore(client, "accounts").read(name)
        version, value = state["snapshots"].get(name, (0, None))
        if value is None:
            assert history.snapshot is None
        else:
            assert (history.snapshot.version, history.snapshot.value.decode()) == (version, value)
        later = [[it.aggregate_version, it.value.decode()] for it in history.events]
        assert later == events[version:]


def close_gaps(state):
    """A recovery numbers the records of each partition from 0, and moves the groups with them."""
    old_offsets = defaultdict(list)
    records = []
    for topic, partition, offset, *content in state["records"]:
        earlier = old_offsets[f"{topic} {partition}"]
        records.append([topic, partition, len(earlier), *content])
        earlier.append(offset)
    offsets = {
        name: sum(old < committed for old in old_offsets[name.partition(" ")[2]])
        for name, committed in state["offsets"].items()
    }
    return state | {"records": records, "offsets": offsets}


def test_a_broker_continues_the_log_directory(stored, ledger, serve, tmp_path):
    shutil.copytree(stored / "data", tmp_path / "data")
    with serve() as (client, login):
        assert_serves(client, ledger, ledger["last"])
        with Producer(client) as producer:
            assert producer.send("letters", "next").offset == 24
        EventStore(client, "accounts").append("alice", "next", version=8)

        address = login[0].removeprefix("--broker=")
        profiles = tmp_path / "profiles.yaml"
        profiles.write_text((stored / profiles.name).read_text().replace("127.0.0.1:9000", address))
        variables = os.environ | {"CURSUS_CONFIG": str(profiles), "HOME": str(stored)}
        words = ["consume", "payroll", "--until=end", "--profile=shop"]
        assert run("cursus", *words, env=variables) == "3000\n"


@pytest.mark.parametrize(
    ("backup", "moment"),
    [("backup", "last"), ("series/2027-01-08T110706Z", "first"), ("live/current/backup", "last")],
)
def test_a_backup_replaces_a_log_directory(backup, moment, stored, ledger, serve, tmp_path):
    run("cursus-storage", "backup", "validate", "--log-dir", stored / backup)
    install(stored, stored / backup, tmp_path)
    with serve() as (client, _):
        assert_serves(client, ledger, ledger[moment])


def test_a_salvage_fills_a_new_broker(stored, ledger, serve, tmp_path):
    salvage = shutil.copytree(stored / "salvage", tmp_path / "salvage")
    with serve() as (client, login):
        run("cursus", "restore", salvage, "--execute", *login)
        run("cursus", "offset", "reset", f"--from={salvage}/positions.json", "--execute", *login)
        assert_serves(client, ledger, close_gaps(ledger["last"]))


def test_a_recovery_can_be_finished(stored, ledger, serve, tmp_path):
    install(stored, stored / "recovery/new", tmp_path)
    with serve() as (client, login):
        positions = stored / "recovery/new-salvage/positions.json"
        run("cursus", "offset", "reset", "--from", positions, "--execute", *login)
        assert_serves(client, ledger, close_gaps(ledger["last"]))


def test_expectations_create_the_topics(stored, ledger, serve):
    with serve() as (client, login):
        run("cursus", "topic", "create", "--from", stored / "expected.json", *login)
        assert count_partitions(client) == {name: it[0] for name, it in ledger["topics"].items()}


# -- what the inspector reads ------------------------------------------------------------


def select(database, sql):
    return sorted(map(list, database.sql(sql).rows))


def assert_has_state(database, ledger, *, with_payloads=True):
    payload = "lower(hex(payload))" if with_payloads else "''"
    records = select(
        database,
        f"""select topic, partition, record_offset, lower(hex(key)), {payload}
        from committed_records where topic not glob '__*'""",
    )
    sent = ledger["last"]["records"]
    assert records == (sent if with_payloads else [[*record[:4], ""] for record in sent])
    assert dict(select(database, OFFSETS)) == ledger["last"]["offsets"]
    topics = select(
        database,
        """select topic, declared_partitions, cleanup_policy, retention_hours, auth_policy
        from topics where topic not glob '__*'""",
    )
    assert {name: settings for name, *settings in topics} == ledger["topics"]


def assert_has_every_commit(database, ledger):
    sql = f"""select group_name, topic, partition, committed_offset from offset_history
        where {SENT_GROUPS} and committed_offset > 0"""
    assert select(database, sql) == sorted(ledger["commits"])


@RELEASES
def test_a_database_has_its_records_and_the_aborted_ones(release, stored):
    with inspect_db.open(stored / release / "plain.db") as database:
        assert_has_state(database, read_ledger(stored / release))
        sql = "select transactional_id, key, payload from staged_records where outcome = 'aborted'"
        assert select(database, sql) == [["transfer-2", "alice", "-900"]]


@RELEASES
def test_a_database_has_the_commits_of_its_backups(release, stored):
    ledger = read_ledger(stored / release)
    with inspect_db.open(stored / release / "history.db") as database:
        assert_has_state(database, ledger, with_payloads=False)
        assert_has_every_commit(database, ledger)


@RELEASES
def test_a_database_has_the_tables_and_views_of_its_owner(release, stored):
    with inspect_db.open(stored / release / "own.db") as database:
        assert_has_state(database, read_ledger(stored / release))
        names = ("owners", "team_offsets", "my_steps")
        assert [select(database, f"select * from {name}") for name in names] == [
            [["mail", "Büro"], ["notify", "payments"]],
            [["Büro", "letters", 16], ["payments", "ledger", 4]],
            [[1]],
        ]


def test_a_series_gives_its_last_state_and_every_commit(stored, ledger, tmp_path):
    inspect_db.build(stored / "series/2027-01-08T110744Z", tmp_path / "a.db", payload_bytes=4096)
    with inspect_db.open(tmp_path / "a.db") as database:
        assert_has_state(database, ledger)
    history = f"--history={stored}/series"
    run("inspect-db", "build", stored / "data", "-o", tmp_path / "history.db", history)
    with inspect_db.open(tmp_path / "history.db") as database:
        assert_has_every_commit(database, ledger)


def query(*words, sql):
    rows = json.loads(run("inspect-db", *words, "--json", "--sql", sql))
    return sorted(list(row.values()) for row in rows)


def test_a_report_has_the_offsets(stored, ledger):
    assert dict(query("query", stored / "inventory.json", sql=OFFSETS)) == ledger["last"]["offsets"]


def test_an_export_has_the_records_and_offsets(stored, ledger):
    fleet = ("fleet", "query", stored / "exports")
    sql = """select topic, partition, record_offset, lower(coalesce(hex(key), '')) as hex_key,
            lower(hex(payload)) as hex_payload
        from records where not starts_with(topic, '__') and coalesce(transaction_marker, '') = ''"""
    assert query(*fleet, sql=sql) == ledger["last"]["records"]
    assert dict(query(*fleet, sql=OFFSETS)) == ledger["last"]["offsets"]


@pytest.mark.parametrize(
    "name",
    ["facts-of-the-verdict", "reads-way-out", "reads-way-out-of-0.27.0", "reduced-and-redacted"],
)
def test_a_case_passes_as_it_is(name, stored):
    assert check(stored / "cases" / name).differences == ()


@pytest.mark.parametrize("name", ["deprecated-queries", "deprecated-queries-of-0.27.0"])
def test_a_case_with_deleted_queries_keeps_its_rows_in_an_update(name, stored, tmp_path):
    path = shutil.copytree(stored / "cases" / name, tmp_path / name) / "case.json"
    before = json.loads(path.read_text())
    assert update_case(path.parent).is_updated
    after = json.loads(path.read_text())
    assert [it["rows"] for it in after["queries"]] == [it["rows"] for it in before["queries"]]
    assert after["inspector"]["facts"].items() >= before["inspector"]["facts"].items()

    after["queries"][0]["rows"][0][-1] += 1
    path.write_text(json.dumps(after))
    assert not check(path.parent).passed
