"""The short routes of the runbook and the verdict's advice on its host, up to the application.

The application numbers its orders, so the ledger is a range of numbers.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest
from server.running import accepts_clients, free_port, wait_for
from support.broker_process import BrokerProcess
from support.manual_examples import examples
from support.warm_commands import warm_commands

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.client import CursusError
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings
from inspect_db import sources
from inspect_db.check.assessment import Step
from inspect_db.cli.program import run
from inspect_db.incident import verdict

PAGE = Path(__file__).resolve().parents[2] / "docs" / "rare-repairs.md"
SETTINGS = Settings(log=LogSettings(log_segment_bytes=1024, log_index_size_bytes=4096))
BROKER = 54321
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs other accounts and mounts")


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(warm_commands()), prepend=":")
    yield
    subprocess.run(["chmod", "-R", "u+w", tmp_path], check=True)


def commands(heading, page=PAGE):
    section = page.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    return re.findall(r"^    +(\S.*)", section.replace("\\\n", ""), re.MULTILINE)


def shell(*lines, **variables):
    given = os.environ | {"dir": "log", "work": ".", "topic": "orders"} | variables
    subprocess.run(["sh", "-ec", "\n".join(lines)], env=given, check=True, timeout=100)


def take_orders(log_dir, count=30, billed=5):
    with BlockingRuntime.start(str(log_dir), SETTINGS) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        for number in range(count):
            runtime.storage.publish("orders", 0, [Record(payload=b"%d" % number)])
        runtime.storage.register_group("billing", "orders", 1)
        runtime.storage.commit_offsets("billing", "orders", {0: billed})


@contextmanager
def serving(log_dir, log=None, broker=None):
    broker = broker or BrokerProcess(Path(log_dir).resolve())
    broker.log = log
    with broker, pytest.MonkeyPatch.context() as patch:
        patch.setenv("CURSUS_BROKER", broker.address)
        with Client(broker.address) as client:
            yield client
        broker.kill(signal.SIGTERM)


def send(client, values, key=lambda _: None):
    with Producer(client) as producer:
        for value in values:
            producer.put("orders", str(value), key=key(value))


def read(client, **options):
    with Consumer(client, "orders", until="end", **options) as consumer:
        return list(consumer)


def bill(client):
    return [int(record.value) for record in read(client, group="billing")]


def goes_on(client, end=30):
    """The application takes a new order, and bills exactly those that it has not billed."""
    send(client, [end])
    assert bill(client) == list(range(5, end + 1))


@pytest.mark.parametrize("config", ["broker.json", ""])
def test_a_trial_cannot_reach_the_original_and_keeps_its_retention(tmp_path, config):
    def read_original():
        return {path: path.read_bytes() for path in Path("log").rglob("*") if path.is_file()}

    take_orders("log")
    with max(Path("log/orders").glob("*.log")).open("ab") as segment:
        segment.write(b"\0\0\0\x3ftorn")
    os.symlink("log", "link")  # `cp -a` would copy only this link
    before, port = read_original(), free_port()
    settings = {"log_dir": "log", "log_retention_hours": 777, "advertised_broker_port": free_port()}
    Path("broker.json").write_text(json.dumps(settings))
    variables = {"dir": "link", "work": str(tmp_path), "config": config, "LOG_DIR": "log"}
    variables |= {"CONFIG_PATH": "broker.json", "LOG_RETENTION_BYTES": "88888888"}
    variables["PATH"] = f"{sys.prefix}/bin:{os.defpath}"
    script = "\n".join(commands("Start a broker on a copy"))
    script = re.sub(r"19\d+", lambda it: str(port if it[0] == "19000" else free_port()), script)
    words = ["bash", "-c", script.replace("cursus serve", "exec cursus serve")]
    with subprocess.Popen(words, env=variables, stderr=subprocess.PIPE, text=True) as trial:
        try:
            wait_for(lambda: trial.poll() is not None or accepts_clients(port), 100)
            with Client(f"127.0.0.1:{port}") as client:
                goes_on(client)
        finally:
            trial.terminate()
        log = trial.stderr.read()
    assert read_original() == before
    assert re.search(r"retention.hours\W+777.*retention.bytes\W+88888888", log, re.DOTALL)


def test_a_group_gets_corrected_records_instead_of_bad_ones():
    take_orders("log", 5)
    save, *rest = commands("An application wrote bad records")
    variables = {"partition": "0", "first": "5", "group": "billing"}
    with serving("log") as client:
        send(client, ["bad 5", 6, "bad 7"])
        shell(save, "sed 's/bad //' suspect.jsonl > corrected.jsonl", *rest, **variables)
        goes_on(client, 8)


def test_saved_records_do_not_replace_newer_values():
    with serving("log") as client:
        client.create_topic("orders", partitions=1, cleanup_policy="compact")
        send(client, ["a=old", "b=old"], key=lambda value: value[0])
        shell("cursus backup --log-dir log -o backup", "cursus topic truncate orders --yes")
        send(client, ["a=new"], key=lambda value: value[0])
        with sources.open_source("log") as source:
            (offer,) = verdict.check_and_assess(source, fill_from=["backup"]).offers
        assert "replaces the newer value" in offer.text
        shell("inspect-db salvage backup --topic orders -o saved-orders")
        shell(*commands("Send saved records"))
        latest = {record.key: record.value for record in read(client)}
    assert latest == {b"a": b"a=new", b"b": b"b=old"}


def read_steps(heading):
    """Return the commands of each numbered step of a section of the rare repairs."""
    section = PAGE.read_text().partition(f"## {heading}\n")[2]
    steps = re.split(r"(?m)^\d\. ", section.partition("\n#")[0])[1:]
    return ["\n".join(re.findall(r"(?m)^ {7,}(\S.*)", step)) for step in steps]


def load_account(store, name):
    history = store.read(name)
    snapshot = int(history.snapshot.value) if history.snapshot else 0
    return snapshot + sum(int(event.value) for event in history.events), history.version


def book(client, bookings):
    """Append each amount to its account, with a snapshot at every second version."""
    store = EventStore(client, "orders")
    for name, cents in bookings:
        balance, version = load_account(store, name)
        store.append(name, str(cents), version=version + 1)
        if version % 2:
            store.save_snapshot(name, str(balance + cents), version=version + 1)


def read_bookings(client, group):
    return sorted((it.key.decode(), int(it.value)) for it in read(client, group=group))


@pytest.mark.slow
@pytest.mark.parametrize(("new_partitions", "has_sent"), [(5, False), (1, True)])
def test_the_events_of_a_recreated_topic_follow_the_saved_ones(new_partitions, has_sent, capfd):
    save, restore, _, append, move = read_steps("Merge saved and new events")
    first = 64 if has_sent else 1  # a new event can equal a saved one by chance
    new = [
        ("ann", first),
        ("cy", 50),
        ("ann", 8),
        ("bob", 30),
        ("ann", 16),
        ("ann", 32),
        ("cy", 60),
    ]
    with serving("log") as client:
        client.create_topic("orders", partitions=1, event_sourcing=True)
        book(client, [("dee", 7), ("ann", 1), ("bob", 10), ("ann", 2)])
        shell("cursus topic alter orders --partitions 3")  # the aggregates stay in partition 0
        assert len(read_bookings(client, "mail")) == len(read_bookings(client, "totals")) == 4
        book(client, [("ann", 4), ("bob", 20)])
        shell("cursus backup --log-dir log -o backup", "cursus topic delete orders --yes")
        client.create_topic("orders", partitions=new_partitions, event_sourcing=True)
        book(client, new)
        assert read_bookings(client, "mail") == sorted(new)

        save_old, save_new = save.splitlines()
        shell(save_old, backup="backup")
        capfd.readouterr()
        attempts = [restore, append.replace("new-", "saved-")]
        if has_sent:  # this appends the event of dee, and stops at that of ann
            attempts.append("cat saved-orders/*.jsonl | cursus produce --jsonl")
            append += " --skip-saved"
        for too_early in attempts:
            with pytest.raises(subprocess.CalledProcessError):
                shell(too_early)
            assert '"Merge saved and new events"' in capfd.readouterr().err
        shell(f"{save_new} 2>&1 | grep 'No loss was detected'")
        shell("cursus topic delete orders --yes", restore, restore)
        assert read_bookings(client, "mail") == [("ann", 4), ("bob", 20)]
        shell(append.replace("|", "| head -n 3 |"), append, append, move, group="mail")
        assert ("add --skip-saved" in capfd.readouterr().err) != has_sent

        store = EventStore(client, "orders")
        ledger = {"ann": [1, 2, 4, first, 8, 16, 32]}
        ledger |= {"bob": [10, 20, 30], "cy": [50, 60], "dee": [7]}
        everything = read(client)
        for name, amounts in ledger.items():
            consumed = [it for it in everything if it.key == name.encode()]
            for events in (store.read(name, snapshot=False).events, consumed):
                found = [(it.aggregate_version, int(it.value)) for it in events]
                assert found == list(enumerate(amounts, 1))
            assert load_account(store, name) == (sum(amounts), len(amounts))
        assert (store.snapshot("ann").value, store.snapshot("cy")) == (b"3", None)
        book(client, [("bob", 40)])
        assert read_bookings(client, "mail") == [("bob", 40)]
        unread = [("ann", 4), ("bob", 20), *new, ("bob", 40)]
        assert read_bookings(client, "totals") == sorted(unread)


@pytest.mark.slow
def test_the_orders_of_a_broker_without_its_volume_follow_the_old_ones():
    save, _, send_again = read_steps("The volume was not mounted")
    take_orders("volume")
    with serving("log") as client:
        client.create_topic("orders", partitions=1)
        send(client, [30, 31])
    shell(save)
    with serving("volume") as client:
        shell(send_again)
        goes_on(client, 32)


def test_the_advice_in_the_log_brings_back_deleted_segments(tmp_path, capsys):
    take_orders("log")
    shell("cursus backup --log-dir log -o backup")
    with open("broker.log", "wb") as log, serving("log", log) as client:
        for name in (layout.segment_log(0, 0), layout.segment_index(0, 0)):
            os.unlink(f"log/orders/{name}")
        with pytest.raises(CursusError):
            bill(client)
    assert Path("broker.log").read_text().count("`inspect-db verdict` with --config") == 1
    broker = BrokerProcess(tmp_path / "log")
    settings = {"log_retention_hours": 168, "host": "127.0.0.1", "broker_port": broker.port}
    settings |= {"health_check_port": broker.health_port, "exporter_port": broker.metrics_port}
    Path("broker.json").write_text(json.dumps(settings))
    capsys.readouterr()
    run(["verdict", "log", "--config=broker.json", "--fill-from=backup", "--json"])
    steps = msgspec.convert(json.loads(capsys.readouterr().out)["way_out"], list[Step])
    own = [step for step in steps if step.command and not step.command.startswith("systemctl")]
    shell(*(step.command for step in own if not step.restores_offsets))
    assert all(f":{broker.port} " in step.command for step in own if step.restores_offsets)
    with serving("log", broker=broker) as client:
        shell(*(step.command for step in own if step.restores_offsets))
        goes_on(client)


@as_root
def test_one_chown_corrects_all_that_root_has_copied(capsys):
    def ask(*options):
        words = ["verdict", f"{top}/log", f"--fill-from={top}/backup", *options]
        run(words)  # the broker's account may be unable to import modules
        capsys.readouterr()
        os.seteuid(BROKER)
        try:
            run(words)
        finally:
            os.seteuid(0)
        return capsys.readouterr().out

    with tempfile.TemporaryDirectory(dir="/tmp") as top:
        take_orders(f"{top}/log")
        shell(
            f"cd {top}; cursus backup --log-dir log -o backup; chown -R {BROKER}:{BROKER} .",
            f"chown -R 0:0 log/orders log/{layout.INTERNAL_TOPIC}/partition_0.hwm",
        )
        page, found = ask(), json.loads(ask("--json"))
        assert (page.count("chown"), "cause is unknown" in page) == (1, False), page
        assert [item["kind"] for item in (*found["incidents"], *found["offers"])] == [
            "permissions"
        ] * 2
        shell(found["way_out"][0]["command"])
        assert {path.stat().st_uid for path in Path(top).rglob("*")} == {BROKER}
        found = json.loads(ask("--json"))
        assert (found["verdict"], found["offers"]) == ("starts_clean", [])
        with serving(f"{top}/log") as client:
            goes_on(client)


FILL = """
import json, os, shlex, subprocess, sys
from contextlib import redirect_stdout, suppress
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings
from inspect_db.cli.program import run
log = LogSettings(log_segment_bytes=50_000, min_free_bytes=int(sys.argv[1]), min_free_percent=0)
settings, count = Settings(log=log), 30
with suppress(StoreError, OSError), BlockingRuntime.start("small/log", settings) as runtime:
    while True:
        runtime.storage.publish("orders", 0, [Record(payload=b"%3000d" % count)])
        count += 1
with open("page", "w") as page, redirect_stdout(page):
    run(["verdict", "small/log"])
"""
MOVE = """
with BlockingRuntime.start("small/log", settings) as runtime:
    advice = runtime.diagnostics.action
(command,) = (line for line in open("page") if line.strip().startswith("cursus backup"))
subprocess.run([f"{sys.prefix}/bin/cursus", *shlex.split(command)[1:]], check=True, stdout=2)
print(json.dumps([count, advice]))
"""
LOWER_RETENTION = """
with BlockingRuntime.start("small/log", settings) as runtime:
    runtime.storage.create_topic("orders", {"retention_bytes": 100_000})
    runtime.storage.retain("orders", 0)
    runtime.storage.publish("orders", 0, [Record(payload=b"%3000d" % count)])
os.system("cp -a small/log lowered")
print(count + 1)
"""


def fill_disk(reserve, then):
    """Let a broker fill a small disk, write the verdict to ``page``, and run the program."""
    take_orders("log")
    os.mkdir("small")
    mount = ["unshare", "-m", "sh", "-ec", 'mount -t tmpfs -o size=512k tmpfs small; "$@"', "-"]
    if not shutil.which("unshare") or subprocess.run([*mount, "true"], check=False).returncode:
        pytest.skip("this account may not mount a file system")
    words = [*mount, "sh", "-ec", 'cp -a log small; exec "$0" -c "$@"', sys.executable]
    return json.loads(subprocess.check_output([*words, FILL + then, str(reserve)], timeout=100))


@as_root
def test_a_broker_that_has_filled_its_disk_moves_to_a_larger_one():
    count, advice = fill_disk(0, MOVE)
    assert advice.startswith("The disk is full")
    assert Path("page").read_text().startswith("THE DISK IS FULL")
    with serving("log-moved") as client:
        goes_on(client, count)


@as_root
@pytest.mark.full_size
def test_a_lower_retention_makes_room_and_costs_only_the_oldest_records():
    count = fill_disk(200_000, LOWER_RETENTION)
    page = " ".join(Path("page").read_text().split())
    assert page.startswith("THE DISK IS NEARLY FULL")
    assert "of orders, including unread ones, lower its --retention-bytes" in page
    with serving("lowered") as client:
        billed = bill(client)
    assert 50_000 <= 3000 * len(billed) <= 100_000
    assert billed == list(range(count - len(billed), count))


@pytest.mark.slow
def test_a_group_gets_the_records_that_it_missed_before_a_repair():
    take_orders("log", 60)
    shell("cursus backup --log-dir log -o backup")
    os.truncate(sorted(Path("log/orders").glob("*.log"))[1], 0)
    with serving("log") as client:
        billed = bill(client)
    repair = "cursus repair --log-dir log --from backup --archive damaged --execute"
    said = " ".join(subprocess.check_output(repair.split(), text=True).split())
    first, last = re.search(r'"billing" \(offsets (\d+) to (\d+) of orders/0\)', said).groups()
    with serving("log") as client:
        variables = {"partition": "0", "first": first, "last": last}
        lines = commands("Deliver records that a group has missed")
        wanted = ("cursus consume", "cursus produce --jsonl")
        shell(*(it for it in lines if it.startswith(wanted)), **variables)
        assert len(billed) < 55
        assert sorted(billed + bill(client)) == list(range(5, 60))


@pytest.mark.slow
def test_a_zeroed_sector_is_repaired_as_the_runbook_shows(capfd):
    blocks = examples(PAGE.with_name("runbook.md"))
    preview, repair, *_ = (block for block, _ in blocks if block.startswith("cursus repair"))
    take_orders("log")
    shell("cursus backup --log-dir log -o backup")
    with serving("log"), sorted(Path("log/orders").glob("*.log"))[1].open("r+b", 0) as segment:
        segment.write(bytes(512))
        capfd.readouterr()
        shell(preview, backup="backup")
    assert capfd.readouterr().out.startswith("CAN BE REPAIRED")
    shell(repair, backup="backup")
    with serving("log") as client:
        goes_on(client)
