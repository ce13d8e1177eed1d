"""The captured shops, through the printed bootstrap plan, with a restore that is killed twice."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import pytest
from server.running import RunningBroker
from support.broker_process import BrokerProcess
from support.database_help import ROOT, log_dir
from support.warm_commands import warm_commands

from cursus.client import NotFound, sync
from cursus.formats.metadata.topic_changes import settings_of
from inspect_db.bootstrap import plan

pytestmark = pytest.mark.slow

FIELDS = ("key", "value", "event_type", "schema_version", "aggregate_version", "metadata")


def state(client, topics):
    """The settings, the groups and the committed records that a broker serves."""
    settings = {name: settings_of(client.describe(name).definition) for name in topics}
    groups = {name: client.group(name).topic_name for name in client.groups()}
    client.alter_topic("audit-trail", auth_policy="open")
    logs = defaultdict(dict)
    for name in topics:
        with sync.Consumer(client, name, until="end") as consumer:
            for record in consumer:
                content = [getattr(record, field) for field in FIELDS]
                logs[name, record.partition][record.offset] = content
    return settings, groups, logs


def kill_when_filled(command, client, topic):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(NotFound):
                if client.describe(topic).partitions[0].leo:
                    process.kill()
            time.sleep(0.01)
    assert process.returncode == -signal.SIGKILL


@pytest.mark.parametrize(
    "name", ["shop-killed", pytest.param("shop-healthy", marks=pytest.mark.full_size)]
)
def test_a_new_broker_serves_what_the_old_one_did(name, cursus, tmp_path, monkeypatch):
    expected = json.loads((ROOT / name / "expected.json").read_bytes())
    topics = sorted(set(expected["topics"]) - {"__consumer_offsets"})
    with (
        RunningBroker(shutil.copytree(log_dir(name), tmp_path / "old")) as old,
        sync.Client(f"127.0.0.1:{old.port}") as client,
    ):
        settings, groups, logs = state(client, topics)
        places = [(group, *key) for group in groups for key in logs]
        places = [at for at in places if groups[at[0]] in {at[1], at[1][0] + "*"}]
        committed = {at: client.committed(*at) for at in places}
        store = sync.EventStore(client, "carts")
        versions = {
            k: v for p in expected["topics"]["carts"]["partitions"] for k, v in p["streams"].items()
        }
        snapshots = {key: store.snapshot(key) for key in versions}
    assert groups["watch-all"] == "p*"
    assert settings["returns"]["min_in_sync_replicas"] == 1

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    warm = os.environ | {"PATH": f"{warm_commands()}:{os.environ['PATH']}"}
    here = shutil.copytree(log_dir(name), tmp_path / "logs")
    steps = [commands for _, commands in plan(str(here)).steps]
    for line in (*steps[3], *steps[4]):
        subprocess.run(["sh", "-c", line], env=warm, check=True, capture_output=True)
    subprocess.run(["chmod", "-R", "u+w", "logs-archive"], check=True)  # so that it can be removed
    assert os.listdir(here) == [".cursus.lock"]

    with BrokerProcess(here) as broker:
        monkeypatch.setenv("CURSUS_BROKER", broker.address)
        command = shlex.split(steps[5][-1])
        for topic in ("orders", "audit-trail"):
            with sync.Client(broker.address) as client:
                kill_when_filled(command, client, topic)
            broker.kill()
            broker.start()
        found = cursus(*command[1:])
        assert found.status == 0, found.err
        assert ("COMPLETELY" in found.err) == (name == "shop-healthy")
        with sync.Client(broker.address) as client:
            new_settings, new_groups, new_logs = state(client, topics)
            assert (new_settings, new_groups) == (settings, groups)
            assert new_logs == {key: dict(enumerate(log.values())) for key, log in logs.items()}
            store = sync.EventStore(client, "carts")
            assert {key: store.version(key) for key in versions} == versions
            assert {key: store.snapshot(key) for key in versions} == snapshots

            assert not any(client.committed(*at) for at in places)
            moved = cursus("offset", "reset", "--from", "logs-saved/positions.json", "--execute")
            assert moved.status == 0, moved.err
            read = {at: sum(offset < committed[at] for offset in logs[at[1:]]) for at in places}
            assert {at: client.committed(*at) for at in places} == read
