"""``inspect-db recover`` on both paths. The expected values are what the tests wrote."""

import asyncio
import errno
import json
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
from server.running import RunningBroker
from support.directory_entries import entries
from support.older_storage import NAMES, OLDER, read_truth
from support.saved_records import value_of

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.client import CursusError, sync
from cursus.formats.record import Record
from cursus.host import mounts
from cursus.host.room import DiskSpace
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.cli.program import run
from inspect_db.failure import Failure
from inspect_db.recovery import restore_step, work_dir

#: More than one batch of a restore, so that the new broker can close a segment.
ORDERS = [(b"k%d" % (n % 3), b"order %03d " % n + b"x" * 30_000) for n in range(40)]
MADE = ["new", "new-report.json", "new-report.txt", "new-salvage"]
DOOR = {"auth_policy": "acl", "read_acl": ["eve"], "write_acl": ["ann"]}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    log_dir = tmp_path_factory.mktemp("old") / "logs"
    with RunningBroker(log_dir) as old, sync.Client(f"127.0.0.1:{old.port}") as client:
        client.create_topic("orders", 2, cleanup_policy="delete,compact", retention_bytes=1)
        client.create_topic("carts", 1, event_sourcing=True)
        client.create_topic("audit", 1)
        client.register_group("mail", "orders")
        client.register_group("auditor", "audit")
        client.register_group("watch", "*", partition_count=1)
        client.alter_topic("audit", **DOOR)
        client.create_topic("sealed", 1, auth_policy="deny_read")
    with BlockingRuntime.start(str(log_dir)) as runtime:
        storage = runtime.storage
        storage.publish("orders", 0, [Record(key=key, payload=value) for key, value in ORDERS])
        for topic in ("audit", "sealed"):
            storage.publish(topic, 0, [Record(payload=b"secret")])
        events = [Record(key=b"x", payload=b"e", aggregate_version=n) for n in (1, 2)]
        storage.publish("carts", 0, events)
        storage.aggregates("carts", 0).save_snapshot(b"x", 2, b"state")
        storage.commit_offsets("mail", "orders", {0: 30})
    return log_dir


@pytest.fixture
def source(original, tmp_path):
    subprocess.run(["cp", "-a", original, tmp_path / "logs"], check=True)
    return tmp_path / "logs"


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


@pytest.fixture
def recover(source, out, capsys):
    def call(*words, of=source, to=out / "new"):
        status = run(["recover", str(of), "-o", str(to), *map(str, words)])
        return status, *capsys.readouterr()

    return call


@pytest.fixture
def settings(source, tmp_path, capsys):
    """Lose the manifest, so that offsets change. Return the option that has its settings."""
    assert run(["bootstrap-plan", str(source), "--expect", str(tmp_path / "settings.json")]) == 0
    capsys.readouterr()
    (source / layout.MANIFEST).unlink()
    return "--expect", tmp_path / "settings.json"


def destroy(log_dir, first, last):
    """Zero whole records of ``orders``, which all have one size."""
    path = log_dir / "orders" / layout.segment_log(0, 0)
    size = path.stat().st_size // len(ORDERS)
    with path.open("r+b") as file:
        file.seek(first * size)
        file.write(bytes((last + 1 - first) * size))


@contextmanager
def client_of(log_dir):
    """A broker on a copy, so that the new directory stays as it is."""
    copy = log_dir.parent.parent / "served"
    subprocess.run(["cp", "-a", log_dir, copy], check=True)
    with RunningBroker(copy) as broker, sync.Client(f"127.0.0.1:{broker.port}") as client:
        yield client
    shutil.rmtree(copy)


def read(client, topic):
    with sync.Consumer(client, topic, until="end") as consumer:
        return [(record.key, record.value) for record in consumer]


def test_a_directory_is_translated_whatever_the_environment_says(
    recover, source, settings, out, tmp_path, monkeypatch
):
    recover = partial(recover, *settings)
    destroy(source, 10, 12)
    before = entries(source)
    trap = tmp_path / "trap"
    config = tmp_path / "broker.yaml"
    config.write_text(
        f"log_dir: {trap}\nhost: 127.0.0.1\nbroker_port: 7001\nlog_segment_bytes: 2048\n"
        "log_retention_check_interval_ms: 1\nlog_compaction_check_interval_ms: 1\n"
        "min_insync_replicas: 2\nmax_topics: 5\nenable_sasl: true\n"
        "sasl_users: [{principal: ann, token: t, permissions: [admin]}]\n"
        "static_consumer_groups: [{name: static, topics: [orders]}]\n"
    )
    with socket.create_server(("127.0.0.1", 0)) as decoy, monkeypatch.context() as patch:
        address = f"127.0.0.1:{decoy.getsockname()[1]}"
        (tmp_path / "profiles.yaml").write_text(f"eve: {{broker: '{address}'}}")
        variables = {
            **dict.fromkeys(("LOG_DIR", "CONFIG_PATH", "CURSUS_CA", "TLS_CERT_PATH"), trap),
            **dict.fromkeys(("CURSUS_PROFILE", "CURSUS_PRINCIPAL", "CURSUS_TOKEN"), "eve"),
            **dict.fromkeys(("USE_TLS", "CURSUS_TLS", "MAX_TOPICS"), "1"),
            "CURSUS_CONFIG": tmp_path / "profiles.yaml",
            "CURSUS_BROKER": address,
            "BROKER_PORT": address.partition(":")[2],
            "http_proxy": f"http://{address}",
        }
        for name, value in variables.items():
            patch.setenv(name, str(value))
        status, said, errors = recover("--config", config)
        decoy.setblocking(False)
        with pytest.raises(BlockingIOError):
            decoy.accept()

    assert (status, errors) == (3, "")
    assert said.startswith(
        "OFFSETS CHANGE, because the manifest is lost, and no copy has it.\n"
        'OPEN TO EVERYONE: "carts", "orders", as the file of expectations says. '
    )
    assert (
        f"RECOVERED, BUT SOMETHING IS MISSING: {out}/new\n"
        "Recovered 41 application records, 1 snapshot, 4 topics and 4 groups.\n"
        "The records at 3 offsets could not be recovered. Later records now have lower offsets.\n"
        "  orders partition 0, old offsets 10 to 12\n"
    ) in said
    missing = json.loads((out / "new-report.json").read_bytes())["missing"]
    assert missing[0]["details"] == ["orders partition 0, old offsets 10 to 12"]
    assert "Producer sequence numbers and transaction epochs restart" in said
    assert ('Committed the offsets of "mail".' in said, "offset reset" in said) == (True, False)
    assert f"cursus replace --log-dir {source} --with {out}/new --archive" in said
    assert (out / "new-report.txt").read_text() == said
    assert (sorted(os.listdir(out)), trap.exists(), entries(source)) == (MADE, False, before)
    assert not any(stat.S_IMODE((out / name).stat().st_mode) & 0o077 for name in MADE)
    saved = json.loads((out / "new-salvage" / "positions.json").read_bytes())["positions"]
    assert [(it["group"], it["committed"], it["old_offset"]) for it in saved] == [("mail", 27, 30)]
    assert not any(b"bootstrap-check" in it.read_bytes() for it in out.glob("new/*/*.log"))

    subprocess.run(
        ["sha256sum", "-c", "--quiet", layout.CHECKSUM_LIST], cwd=out / "new", check=True
    )
    validate = [sys.executable, "-m", "cursus.cli", "backup", "validate", "--log-dir", out / "new"]
    subprocess.run(validate, check=True, capture_output=True)
    assert len(list((out / "new" / "orders").glob("partition_0_*.log"))) > 1
    with client_of(out / "new") as client:
        assert read(client, "orders") == ORDERS[:10] + ORDERS[13:]
        assert {*client.topics()} == {layout.INTERNAL_TOPIC, "orders", "carts"}
        assert sorted(client.groups()) == ["auditor", "default-group", "mail", "watch"]
        assert client.committed("mail", "orders", 0) == 27
        audit, sealed = (client.describe(name).definition.policy for name in ("audit", "sealed"))
        assert (audit.auth_policy, audit.read_acl, audit.write_acl) == ("acl", ("eve",), ("ann",))
        assert (sealed.auth_policy, sealed.read_acl, sealed.write_acl) == ("deny_read", (), ())

    # The same request gives the same result. Nothing else does, and nothing is overwritten.
    made = entries(out)
    assert recover("--config", config, "--allow-missing") == (0, said, "")
    report = json.loads(recover("--config", config, "--json")[1])
    assert report == json.loads((out / "new-report.json").read_bytes())
    assert (report["version"], report["complete"], report["keeps_offsets"]) == (1, False, False)
    assert [(it["kind"], it["count"]) for it in report["missing"]] == [
        ("lost", 3),
        ("possibly_lost", None),
    ]
    assert [it["partitions"] for it in report["topics"]] == [[1], [2], [37, 0], [1]]
    assert "the source or the options have changed" in recover()[2]
    assert entries(out) == made
    destroy(out / "new", 0, 0)
    assert "has changed since its recovery" in recover("--config", config)[2]
    destroy(source, 20, 20)
    assert "the source or the options have changed" in recover("--config", config)[2]


@pytest.mark.full_size
def test_an_archive_is_filled_from_a_copy(recover, source, original, out, tmp_path):
    destroy(source, 10, 12)
    subprocess.run(["tar", "-czSf", "logs.tgz", "logs"], cwd=tmp_path, check=True)
    for _ in range(2):
        status, said, _ = recover("--fill-from", original, of=tmp_path / "logs.tgz")
        assert (status, said.partition(":")[0]) == (0, "RECOVERED COMPLETELY")
        assert "offsets 10 to 12 came from" in (out / "new-report.json").read_text()
        assert "For example:\n   cursus replace --log-dir BROKERS_LOG_DIR --with" in said
    steps = json.loads((out / "new-report.json").read_bytes())["steps"]
    assert [step["command"] for step in steps] == [None] * 3
    with client_of(out / "new") as client:
        assert read(client, "orders") == ORDERS


@pytest.mark.slow
def test_topics_without_settings_are_closed_and_keep_their_groups(recover, source, out):
    (source / layout.MANIFEST).write_text("{")
    status, said, _ = recover()
    first, second = said.splitlines()[:2]
    assert (status, first.startswith("OFFSETS CHANGE")) == (3, True)
    assert second.startswith('CLOSED: the settings of "audit", "carts", "orders", "sealed" are')
    with client_of(out / "new") as client:
        assert client.describe("carts").definition.event_sourcing
        client.alter_topic("orders", auth_policy="open")
        assert (read(client, "orders"), client.committed("mail", "orders", 0)) == (ORDERS, 30)


@pytest.mark.slow
def test_a_replay_leaves_the_offsets_to_a_step_that_names_its_logins(
    recover, source, out, tmp_path, request
):
    with BlockingRuntime.start(str(source)) as runtime:
        runtime.storage.alter_topic("orders", DOOR)
        runtime.storage.commit_offsets("watch", "sealed", {0: 1})
    settings = request.getfixturevalue("settings")
    (config := tmp_path / "broker.yaml").write_text("host: 127.0.0.1\nbroker_port: 7001\n")
    said = recover(*settings, "--config", config, "--no-commit-offsets")[1]
    assert "5. Restore the consumer offsets before you start any consumer.\n" in said
    assert f"reset --broker 127.0.0.1:7001 --from {out}/new-salvage/positions.json" in said
    assert 'need a login: "orders" (as "eve"), "sealed" (nobody may read it).' in said
    assert 'First admit a reader to "sealed" with `cursus topic alter`.' in said
    with client_of(out / "new") as client:
        client.alter_topic("orders", auth_policy="open")
        assert client.committed("mail", "orders", 0) == 0
    assert "the options have changed" in recover(*settings, "--config", config)[2]


@pytest.mark.slow
def test_an_outdated_file_of_expectations_is_named_first(recover, out, tmp_path):
    file = tmp_path / "outdated.json"
    file.write_text(json.dumps({"topics": [{"topic": "audit", "partitions": 1}]}))
    status, said, _ = recover("--expect", file)
    assert status == 0
    assert said.startswith('ACCESS WIDENS: "audit" will admit clients that the old storage denies.')
    report = json.loads((out / "new-report.json").read_bytes())
    assert [(it["topic"], it["kind"]) for it in report["access"]] == [("audit", "wider_access")]


@pytest.mark.full_size
def test_a_backup_from_before_a_recovery_does_not_open_a_topic(recover, source, out, tmp_path):
    with BlockingRuntime.start(str(source)) as runtime:
        for hours in (360, 720):
            runtime.storage.alter_topic("orders", {"retention_hours": hours})
    subprocess.run(["cp", "-a", source, tmp_path / "old"], check=True)
    with BlockingRuntime.start(str(source)) as runtime:
        runtime.storage.alter_topic("orders", DOOR)
    recover()
    for name in ("newer", "live"):
        subprocess.run(["cp", "-a", out / "new", tmp_path / name], check=True)
    for path in (tmp_path / "old").rglob("*"):
        os.utime(path)  # as after cp -r
    copies = ("--fill-from", tmp_path / "old", "--fill-from", tmp_path / "newer")
    for name in ("with-manifest", "without-manifest"):
        report = json.loads(recover(*copies, "--json", of=tmp_path / "live", to=out / name)[1])
        policies = {item["topic"]: item["auth_policy"] for item in report["topics"]}
        assert (policies["orders"], report["access"]) == ("acl", [])
        (tmp_path / "live" / layout.MANIFEST).unlink(missing_ok=True)


@pytest.mark.full_size
def test_events_after_a_lost_one_are_counted_as_missing(recover, source, settings):
    log = source / "carts" / layout.segment_log(0, 0)
    data = log.read_bytes()
    log.write_bytes(bytes(len(data) // 2) + data[len(data) // 2 :])
    status, said, _ = recover(*settings)
    assert (status, "Recovered 42 application records, 4 topics" in said) == (3, True)
    assert "Left out 1 record and 1 snapshot, which the salvage keeps" in said


@pytest.mark.full_size
def test_a_damaged_manifest_still_protects_topics(recover, source):
    with (source / layout.MANIFEST).open("a") as file:
        file.write("stale tail")
    report = json.loads(recover("--json")[1])
    assert report["open_topics"] == ["carts", "orders"]
    policies = [item["auth_policy"] for item in report["topics"]]
    assert policies == ["acl", "open", "open", "deny_read"]
    assert ("settings", 4) in [(item["kind"], item["count"]) for item in report["missing"]]


@pytest.mark.full_size
@pytest.mark.parametrize("name", NAMES)
def test_storage_of_an_older_release(name, recover, out):
    status, said, _ = recover("--json", "--allow-missing", of=OLDER / name / "logs.tar.xz")
    report = json.loads(said)
    expired = {"rolled": 289, "prices": 361} if name == "aug18-roll" else {}
    counts = {item["topic"]: item["records"] for item in report["topics"]}
    assert status == 0
    with client_of(out / "new") as client:
        for topic, items in read_truth(name)["written"].items():
            sent = Counter(map(value_of, items[expired.get(topic, 0) :]))
            assert counts[topic] == sent.total()
            if client.describe(topic).definition.policy.auth_policy in {"open", "deny_write"}:
                assert Counter(value for _, value in read(client, topic)) == sent


@pytest.mark.full_size
def test_what_must_not_replace_a_directory_gets_no_such_step(recover, source, out):
    said = recover(of=source / "orders", to=out / "one")[1]
    assert ("Recovered 40 app" in said, "cursus replace" in said) == (True, False)
    with RunningBroker(source):
        status, said, _ = recover()
    assert (status, "only a rehearsal" in said, "cursus replace" in said) == (3, True, False)


@pytest.mark.full_size
def test_the_limits_of_the_configuration_apply(recover, settings, out, tmp_path):
    (tmp_path / "broker.yaml").write_text("max_topics: 2\n")
    status, _, errors = recover(*settings, "--config", tmp_path / "broker.yaml")
    assert (status, "--config" in errors, os.listdir(out)) == (1, True, [])


@pytest.mark.slow
@pytest.mark.parametrize("name", [*MADE, "new-unfinished"])
@pytest.mark.parametrize("kind", ["folder", "file", "link"])
def test_nothing_is_overwritten(name, kind, recover, out):
    if kind == "link":
        (out / name).symlink_to("nowhere")
    elif kind == "file":
        (out / name).write_text("mine")
    else:
        (out / name / "log").mkdir(parents=True)
    before = entries(out)
    status, _, errors = recover()
    assert (status, f"{out / name} exists" in errors, entries(out)) == (1, True, before)


def test_each_path_needs_its_own_free_space(recover, source, out, monkeypatch):
    monkeypatch.setattr(DiskSpace, "measure", lambda _: DiskSpace(free=1 << 20, total=1 << 40))
    assert "but the recovery needs about 1.2 MiB. Free some space" in recover()[2]
    (source / layout.MANIFEST).unlink()
    assert "but the recovery needs about 3.1 MiB, and it runs a broker there" in recover()[2]
    assert os.listdir(out) == []


def test_nothing_is_written_in_the_evidence(recover, source, out, tmp_path):
    before = entries(source)
    (tmp_path / "link").symlink_to(source)
    for (status, _, errors), text in (
        (recover(to=source / "new"), "nothing may be written"),
        (recover(to=tmp_path / "link" / "new"), "nothing may be written"),
        (recover(of=source / "orders", to=source / "new"), "nothing may be written"),
        (recover("--fill-from", out), "nothing may be written"),
        (recover(of=out / "new-unfinished" / "log"), "is inside"),
        (recover(to=out / "absent" / "new"), "cannot write in"),
        (recover("--expect", source / layout.MANIFEST), "not a file of expectations"),
    ):
        assert (status, text in errors) == (1, True), errors
    assert (entries(source), os.listdir(out)) == (before, [])


@pytest.mark.parametrize("name", ["new", "other"])
def test_the_remains_of_an_interrupted_replace_are_refused(name, recover, source, out):
    (out / "new").mkdir()
    (source / layout.GUARD).mkdir()
    (source / layout.GUARD / layout.GUARD_SEGMENT).touch()
    status, _, errors = recover(to=out / name)
    assert (status, "`cursus replace` has not finished" in errors) == (1, True)
    assert os.listdir(out) == ["new"]


@pytest.mark.slow
def test_nobody_else_can_use_the_private_broker_and_its_death_is_an_error(
    recover, settings, out, monkeypatch
):
    seen = {}

    def look(broker):
        port, _, metrics = broker._ports
        seen["words"] = broker._child.process.args
        seen["token"] = broker._token
        with pytest.raises(HTTPError, match="404") as refused:
            build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{metrics}/metrics")
        refused.value.close()
        no_login = pytest.raises(CursusError, match=r"(?i)authenticat|log ?in")
        with no_login, sync.Client(f"127.0.0.1:{port}") as client:
            client.topics()
        broker._child.process.kill()

    async def check(broker, client, *_, **__):
        await asyncio.to_thread(look, broker)
        await client.topics()

    monkeypatch.setattr(restore_step, "_check", check)
    status, _, errors = recover(*settings)
    assert (status, "the private broker has ended" in errors, os.listdir(out)) == (1, True, [])
    assert seen["token"] not in " ".join(seen["words"])


#: Runs the command, and sends it a signal before the n-th call of a function.
KILLER = """
import os, pkgutil, subprocess, sys
from inspect_db.cli import program
place, name, nth, number = sys.argv[1:5]
owner, calls, popen = pkgutil.resolve_name(place), [], subprocess.Popen
real = getattr(owner, name)
def call(*args, **options):
    calls.append(1)
    if len(calls) == int(nth):
        os.kill(os.getpid(), int(number))
    return real(*args, **options)
def start(*args, **options):
    child = popen(*args, **options)
    print(child.pid, flush=True)
    return child
setattr(owner, name, call)
subprocess.Popen = start
del sys.argv[1:5]
program.main()
"""
SENDING = ("cursus.restore.records", "send", 2)
COPYING = ("inspect_db.recovery.rebuild.logs:LogPlan", "write", 2)
MOMENTS = [
    ("inspect_db.salvage.run", "finish", 1),
    ("asyncio.selector_events:BaseSelectorEventLoop", "sock_sendall", 1),
    ("asyncio.selector_events:BaseSelectorEventLoop", "sock_recv", 2),
    ("inspect_db.recovery.private_broker:PrivateBroker", "stop", 1),
    ("inspect_db.recovery.finalise", "verify", 1),
    ("inspect_db.recovery.work_dir:StagingDirectory", "publish_outputs", 1),
    ("inspect_db.recovery.work_dir:StagingDirectory", "clear", 2),
]


def is_running(process):
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moment", "how"),
    [
        (SENDING, signal.SIGKILL),
        (COPYING, signal.SIGKILL),
        *(pytest.param(it, signal.SIGKILL, marks=pytest.mark.full_size) for it in MOMENTS),
        pytest.param(SENDING, signal.SIGTERM, marks=pytest.mark.full_size),
        pytest.param(SENDING, signal.SIGINT, marks=pytest.mark.full_size),
    ],
    ids=str,
)
def test_an_interrupted_run_leaves_no_broker_and_is_repeated(
    moment, how, recover, source, out, request
):
    options = () if moment == COPYING else request.getfixturevalue("settings")
    words = map(str, [*moment, int(how), "recover", source, "-o", out / "new", *options])
    ended = subprocess.run(
        [sys.executable, "-c", KILLER, *words], capture_output=True, text=True, check=False
    )
    assert ended.returncode == (-how if how == signal.SIGKILL else 128 + how)
    assert "Traceback" not in ended.stderr
    assert how != signal.SIGINT or "rerun the command" in ended.stderr
    assert (out / "new").exists() == (moment[1] == "clear")
    assert how == signal.SIGKILL or not os.listdir(out)
    until = time.monotonic() + 120
    while any(map(is_running, ended.stdout.split())):
        assert time.monotonic() < until, "the broker has outlived the command"
        time.sleep(0.05)

    assert recover(*options, "--allow-missing")[0] == 0
    assert sorted(os.listdir(out)) == MADE
    with client_of(out / "new") as client:
        assert read(client, "orders") == ORDERS


class Killed(BaseException):
    pass


def build(beside, mark):
    with work_dir.open_staging(beside) as staging:
        if not os.path.exists(beside.new_dir):
            staging.require_free_names()
            for part in (staging.salvage, staging.log_dir):
                os.mkdir(part)
            for path in (
                staging.text_report,
                staging.json_report,
                f"{staging.salvage}/a",
                f"{staging.log_dir}/a",
            ):
                work_dir.write_durably(path, mark)
            staging.publish_outputs()


def killed_at(step, monkeypatch, *arguments):
    """After ``step`` changes of names, no other one happens. Return whether it came to that."""
    left = [step]

    def counting(real):
        def call(*args, **options):
            left[0] -= 1
            if left[0] < 0:
                raise Killed
            return real(*args, **options)

        return call

    with monkeypatch.context() as patch:
        for name in ("rename", "unlink", "rmdir", "mkdir"):
            patch.setattr(os, name, counting(getattr(os, name)))
        try:
            build(*arguments)
        except Killed:
            return True
    return False


@pytest.mark.slow
def test_two_kills_at_any_steps_never_mix_the_parts_of_two_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)  # there is no power cut, but many cases
    for first in count():
        for second in count():
            folder = tmp_path / f"{first}-{second}"
            folder.mkdir()
            beside = RecoveryPaths(str(folder / "new"))
            killed = [
                killed_at(n, monkeypatch, beside, mark)
                for n, mark in ((first, b"1"), (second, b"2"))
            ]
            build(beside, b"3")
            assert sorted(os.listdir(folder)) == MADE
            marks = [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
            assert marks == marks[:1] * 4
            if not killed[1]:
                break
        if not killed[0]:
            break
    assert first > len(MADE)


def test_a_second_recovery_leaves_the_first_one_alone(out, monkeypatch):
    monkeypatch.setattr(work_dir, "_LOCK_SECONDS", 0)
    beside = RecoveryPaths(str(out / "new"))
    with work_dir.open_staging(beside) as shop:
        os.mkdir(shop.log_dir)
        with pytest.raises(Failure, match="another recovery"):
            build(beside, b"2")
        assert os.path.isdir(shop.log_dir)


@pytest.mark.parametrize("refusals", [0, 2])
def test_no_folder_stays_where_open_files_cannot_be_deleted(refusals, out, monkeypatch):
    """NFS renames the lock file instead, and refuses to delete it until the close has arrived."""
    unlink, busy = os.unlink, [OSError(errno.EBUSY, "busy")] * refusals

    def on_nfs(path, **options):
        if str(path).endswith(".lock"):
            return os.rename(path, out / "new-unfinished" / ".nfs00000000008ac03200000397")
        if ".nfs" in str(path) and busy:
            raise busy.pop()
        return unlink(path, **options)

    # The same name stays after a crash of the machine.
    (out / "new-unfinished").mkdir()
    (out / "new-unfinished" / ".nfs00000000008ac03200000001").touch()
    monkeypatch.setattr(os, "unlink", on_nfs)
    build(RecoveryPaths(str(out / "new")), b"1")
    assert sorted(os.listdir(out)) == MADE


@pytest.mark.slow
def test_a_user_namespace_without_the_brokers_account_gets_a_warning(recover, source, monkeypatch):
    if os.geteuid():
        pytest.skip("only root gives the new directory away")
    subprocess.run(["chown", "-R", "54321", source], check=True)

    def unmapped(*_, **__):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "chown", unmapped)
    status, text, _ = recover()
    assert status == 0
    assert text.startswith("WARNING: this file system does not let root give")
    assert "RECOVERED COMPLETELY" in text


@pytest.mark.full_size
def test_a_result_in_memory_begins_with_a_warning(recover, source):
    if mounts.find_shorter_lived_storage("/dev/shm", source) != "in memory":
        pytest.skip("this machine does not have both a disk and a tmpfs")
    (config := source.parent / "small.yaml").write_text("storage_min_free_bytes: 0\n")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        status, text, _ = recover("--config", config, to=f"{folder}/new")
    assert status == 0
    assert text.startswith(f"WARNING: {folder}/new is in memory")
