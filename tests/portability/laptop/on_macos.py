"""A user's tests in the imitation of macOS. ``test_other_systems.py`` prepares and runs them."""

import json
import os
import shutil
from pathlib import Path

import pytest

import inspect_db
from cursus.client.sync import Client, Consumer, Producer

HERE = Path(__file__).parent
COUNT = "select count(*) from records where topic = 'parcels'"


@pytest.fixture
def logs(tmp_path):
    return shutil.copytree(HERE / "logs", tmp_path / "logs")


@pytest.fixture(autouse=True)
def syncs(tmp_path_factory, monkeypatch):
    """The file that lists each sync, also of children. None may end in the cache of the drive."""
    file = tmp_path_factory.mktemp("syncs") / "list"
    file.touch()
    monkeypatch.setenv("IMITATED_SYNCS", str(file))
    yield file
    assert set(file.read_text().split()) <= {"F_FULLFSYNC"}


def succeed(run, line, *more):
    code, out, err = run(line, *more)
    assert code == 0, out + err
    return out


def test_this_is_the_imitation():
    from cursus.host import birth, mounts

    assert birth.sys.platform == "darwin"
    assert not hasattr(birth.os, "sched_getaffinity")
    assert not hasattr(birth.ctypes.CDLL(None), "prctl")
    with pytest.raises(FileNotFoundError):
        eval("open('/proc/self/mountinfo')", vars(mounts))


def test_sql_forensics(run, logs, syncs):
    assert json.loads(succeed(run, "inspect-db verdict logs --json"))["in_use"] is None
    for option, records in (("--jobs=2", 4), ("--update", 3)):
        succeed(run, "inspect-db build logs -o a.db", option)
        with inspect_db.open("a.db") as database:
            assert database.sql(COUNT).rows == [(records,)]
        next(logs.glob("parcels/partition_1_*.log")).write_bytes(b"")
    assert syncs.read_text()
    asked = "select count(payload(file_id, position)) as n from records where topic = 'parcels'"
    for source, count in (("a.db --evidence logs", 3), (HERE / "logs.tar.gz", 4)):
        assert succeed(run, f"inspect-db query {source} --csv --sql", asked) == f"n\n{count}\n"
    assert "starts_clean" in succeed(run, "inspect-db fleet verdict", HERE / "logs")
    succeed(run, "inspect-db export a.db -o tables")
    assert list(Path("tables").rglob("*.parquet"))


def test_datasette(browse, logs):
    paths = ["/-/cursus/logs", "/-/cursus/logs/topic/parcels", "/logs/records.json"]
    for status, text in browse("logs", paths):
        assert status == 200
        assert "parcels" in text


def test_a_new_regression_case(run, logs, cursus_case):
    next(logs.glob("parcels/partition_1_*.log")).write_bytes(b"not a record")
    succeed(run, "inspect-db fixture new logs torn -o cases --reduce")
    assert json.loads(Path("cases/torn/case.json").read_text())["inspector"]["findings"]
    assert cursus_case("written-by-0.6.0").database.sql(COUNT).rows == [(4,)]


def test_a_case_is_updated(run):
    case = shutil.copytree(HERE / "cases", "cases") + "/written-by-0.6.0"
    file = Path(case, "case.json")
    right = file.read_text()
    file.write_text(right.replace('"journal_frames": 1', '"journal_frames": 7'))
    assert run("inspect-db fixture check", case)[0] == 1
    succeed(run, "inspect-db fixture check --update", case)
    assert json.loads(file.read_text())["inspector"]["facts"]["journal_frames"] == 1


def test_a_broker_its_client_and_its_backup(run, cursus_broker, syncs):
    log_dir, address = cursus_broker.log_dir, cursus_broker.address
    with Client(address) as client, Producer(client) as producer:
        client.create_topic("bills", partitions=1)
        before = syncs.read_text()
        producer.send("bills", "42 EUR")
        assert syncs.read_text() != before
    code, _, err = run("cursus backup -o copy --log-dir", log_dir)
    assert code == 1
    assert "a backup of a running broker needs Linux. Stop the broker first" in err
    assert "a backup of a running broker needs Linux" in cursus_broker.log
    assert not os.path.exists("copy")

    cursus_broker.kill()
    cursus_broker.restart()
    with Client(address) as client, Consumer(client, "bills", until="end") as bills:
        assert [bill.value for bill in bills] == [b"42 EUR"]
    assert "bills" in succeed(run, "cursus topic list --broker", address)

    cursus_broker.stop()
    succeed(run, "cursus backup -o copy --log-dir", log_dir)
    assert "bills/partition_0" in succeed(run, "inspect-db inventory copy")


def test_a_recovery_is_put_into_service(run, logs):
    succeed(run, "inspect-db recover logs -o recovered")
    succeed(run, "cursus replace --log-dir logs --with recovered --archive archive --execute")
    assert succeed(run, "inspect-db query logs --csv --sql", COUNT).split()[-1] == "4"
    assert list(Path("archive").iterdir())


def test_an_orphan_is_archived(run, logs):
    shutil.copytree(logs / "parcels", logs / "strays")
    succeed(run, "cursus-storage orphan archive --log-dir logs --archive-dir away --topic strays")
    assert not (logs / "strays").exists()
    assert list(Path("away").rglob("partition_0.hwm"))
