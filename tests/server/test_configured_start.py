"""A real broker obeys its configuration, and ``verdict --config`` foresees whether it starts.

``CURSUS_CONFIGURATIONS=1000`` in the environment runs more generated cases.
"""

import asyncio
import json
import os
import random
import socket

import pytest
import yaml
from click.testing import CliRunner

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.cli.repair import repair
from cursus.cli.replace import replace
from cursus.formats.record import Record
from cursus.settings.table import ConfigError
from cursus.storage.log_settings import LogSettings
from inspect_db.cli import findings, program, verdict
from inspect_db.failure import Failure
from server.process_help import get, is_open, run_process


def make_log_dir(path, topics):
    with BlockingRuntime.start(str(path), Settings(LogSettings(log_segment_bytes=1024))) as runtime:
        for name, count in topics.items():
            runtime.storage.create_topic(name, {"partitions": count})
            for _ in range(3):
                runtime.storage.publish(name, 0, [Record(key=b"k", payload=b"x" * 600)])
    return path


def run_verdict(log_dir, *arguments):
    arguments = ["--json", *map(str, arguments), str(log_dir)]
    done = CliRunner().invoke(verdict.command, arguments, catch_exceptions=False)
    return json.loads(done.stdout)


def start_broker(log_dir, file=None, work=None, **settings):
    """Start a broker, check its ports, and return the verdict that it acted on."""

    async def check_broker(process):
        ready = process.readiness.plan.verdict != "refuses"
        answer = await get(process.config.health_check_port, "/ready")
        assert (answer.status == 200, is_open(process.config.broker_port)) == (ready, ready)
        if work:
            await work(process.readiness.services.storage)

    settings = {"enable_exporter": False, **settings}
    return run_process(log_dir, check_broker, file and str(file), **settings).readiness.plan.verdict


#: For each key, values that a broker accepts and one that it rejects.
VALUES = {
    "max_topics": ([0, 2, 3, 4.0], "1"),
    "max_partitions": ([0, 6, 8, 20], -1),
    "max_partitions_per_topic": ([4, 5, 6], "three"),
    "log_index_size_bytes": ([0, 2 << 20], 5),
    "log_retention_hours": ([-1, "30d", 1], 0),
    "log_cleanup_policy": (["compact", "Delete, compact"], "compacted"),
    "enabled_distribution": ([False, "no"], True),
    "enable_sasl": (["off"], "maybe"),
    "log_level": (["info"], "loud"),
    "tls": (
        [{"enable": False, "cert_path": None}],
        {"enable": "on", "cert_path": "none", "key_path": "none"},
    ),
    "static_consumer_groups": (
        [[{"name": "g", "topics": [t, "t1"], "topic_partitions": {t: 2}}] for t in ("t0", "gone")],
        [{"topic_partitions": {"t0": "three"}}],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("CURSUS_CONFIGURATIONS", "24"))))
def test_the_verdict_and_a_real_start_agree(tmp_path, seed, record_property):
    rng = random.Random(seed)
    topics = {f"t{n}": rng.randint(1, 6) for n in range(rng.randint(1, 3))}
    log_dir = make_log_dir(tmp_path / "logs", topics)
    logs = sorted(log_dir.glob("t0/partition_0_*.log"))
    match rng.randrange(8):
        case 0:
            logs[-1].write_bytes(logs[-1].read_bytes() + b"\0\0")
        case 1:
            os.truncate(rng.choice(logs), 100)
        case 2:
            rng.choice([*logs, log_dir / "__topic_metadata.json"]).unlink()
    values = {key: rng.choice(VALUES[key][0]) for key in rng.sample(list(VALUES), 4)}
    if bad := rng.random() < 0.25:
        key = rng.choice(list(VALUES))
        values[key] = VALUES[key][1]
    values = {key.replace("_", rng.choice("_.")): value for key, value in values.items()}
    name, dump = rng.choice([("c.json", json.dumps), ("c.yaml", yaml.safe_dump)])
    file = tmp_path / name
    text = dump(rng.choice([values, {"broker": values}]))
    file.write_text(text, rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
    if bad:
        with pytest.raises(Failure) as inspector:
            run_verdict(log_dir, "--config", file)
        with pytest.raises(ConfigError) as broker:
            start_broker(log_dir, file)
        assert str(broker.value) in str(inspector.value)
    else:
        predicted = run_verdict(log_dir, "--config", file)["startup_verdict"]
        record_property("verdict", predicted)
        assert start_broker(log_dir, file) == predicted


@pytest.mark.parametrize(
    "text",
    [
        "a: 1\na: 2",
        'max_topics: "1"',
        "enabled_distribution: true",
        "log.dirs: a",
        "host: 0.0.0.0",
        "",
    ],
)
def test_the_inspector_reports_a_file_that_the_broker_rejects(tmp_path, text):
    (tmp_path / "c.yaml").write_text(text)
    with pytest.raises(Failure, match="a broker does not start with this configuration"):
        run_verdict(tmp_path, "--config", tmp_path / "c.yaml")


def test_the_verdict_prints_a_line_for_each_mistake(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a\nb.yaml").write_text("log_dirs: a\nmax_topic: 1")
    assert program.run(["verdict", ".", "--config", "a\nb.yaml"]) == 1
    assert capsys.readouterr().err.splitlines() == [
        "error: a broker does not start with this configuration: there are 2 problems:",
        r"- a\nb.yaml: log_dirs is not a setting; did you mean log_dir?",
        r"- a\nb.yaml: max_topic is not a setting; did you mean max_topics?",
    ]


@pytest.mark.parametrize(("command", "source"), [(repair, "--from"), (replace, "--with")])
@pytest.mark.parametrize(("key", "begins"), [("max_topic", "- "), ("log_levl", "warning: ")])
def test_repair_and_replace_print_a_line_for_each_mistake(tmp_path, command, source, key, begins):
    (file := tmp_path / "c.yaml").write_text(f"{key}: 1\ncolour: blue")
    paths = {"--log-dir": "logs", source: "backup", "--archive": "archive", "--config": "c.yaml"}
    done = CliRunner().invoke(command, [f"{it}={tmp_path / name}" for it, name in paths.items()])
    assert f"?\n{begins}{file}: colour is not a setting" in done.stderr


def test_the_verdict_allows_for_users_in_a_variable_but_a_broker_needs_them(tmp_path, capsys):
    file = tmp_path / "c.yaml"
    file.write_text("enable_sasl: true")
    verdict.command.make_context("verdict", ["--config", str(file), "."])
    assert "a broker on it needs SASL_USERS" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="at least one user"):
        start_broker(tmp_path / "logs", file)


def test_other_commands_use_the_valid_settings_of_a_rejected_file(tmp_path, capsys):
    file = tmp_path / "c.yaml"
    file.write_text("log_retention_hours: 0\nenabled_distribution: true\nmax_topics: 5")
    context = findings.command.make_context("findings", ["--config", str(file), "."])
    assert context.params["config"].max_topics == 5
    assert "warning: a broker does not start" in capsys.readouterr().err


def test_the_inspector_uses_effective_values_but_not_its_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("MAX_TOPICS", "1")
    file = tmp_path / "c.json"
    file.write_text('{"log.index.size.bytes": 2097152}')
    config = verdict.command.make_context("verdict", ["--config", str(file), "."]).params["config"]
    assert (config.index_bytes, config.max_topics) == (2 << 20, 10_000)


@pytest.mark.slow
def test_a_default_limit_counts(tmp_path):
    log_dir = make_log_dir(tmp_path / "logs", {"wide": 1})
    manifest = json.loads((log_dir / "__topic_metadata.json").read_text())
    manifest["topics"][-1]["partitions"] = 1025
    (log_dir / "__topic_metadata.json").write_text(json.dumps(manifest))
    for number in range(1, 1025):
        (log_dir / "wide" / f"partition_{number}_segment_{0:020}.log").touch()
    file = tmp_path / "c.yaml"
    file.write_text("{}")
    predicted = run_verdict(log_dir, "--config", file)
    assert predicted["verdict"] == start_broker(log_dir, file) == "refuses"
    assert "topic_capacity_exceeded" in {item["code"] for item in predicted["findings"]}
    predicted = run_verdict(log_dir)
    assert predicted["verdict"] == "starts_clean"
    assert "default_capacity_exceeded" in {item["code"] for item in predicted["findings"]}


def test_no_time_limit_keeps_old_segments(tmp_path):
    log_dir = make_log_dir(tmp_path / "logs", {"kept": 1, "short": 1})
    for path in log_dir.glob("*/*.log"):
        os.utime(path, (1, 1))

    async def work(storage):
        await storage.lifecycle.alter_topic("short", {"retention_hours": 1})
        async with asyncio.timeout(60):
            while len(list(log_dir.glob("short/*.log"))) > 1:
                await asyncio.sleep(0.01)

    start_broker(log_dir, None, work, log_retention_hours=-1, log_retention_check_interval_ms=10)
    assert len(list(log_dir.glob("kept/*.log"))) == 3


def test_new_topics_get_the_configured_cleanup_policy(tmp_path, caplog):
    async def work(storage):
        await storage.lifecycle.create_topic("new", {})
        await storage.lifecycle.create_topic("events", {"event_sourcing": True})
        topics = [storage.topics.definition(name) for name in ("old", "new", "events")]
        assert [topic.policy.cleanup_policy for topic in topics] == ["delete", "compact", "delete"]

    start_broker(
        make_log_dir(tmp_path / "logs", {"old": 1}), None, work, log_cleanup_policy="compact"
    )
    assert "retention still applies to 1 topic: old" in caplog.text


def test_a_static_group_that_does_not_match_is_skipped(tmp_path, caplog):
    log_dir = make_log_dir(tmp_path / "logs", {"grown": 1, "same": 1})
    file = tmp_path / "c.yaml"
    file.write_text(
        "static_consumer_groups:\n- {name: a, topics: [missing]}\n- {name: b, topics: [grown]}\n"
        "- {name: c, topics: [same], topic_partitions: {same: 2}}\n- {name: d, topics: [same]}\n"
    )

    async def work(storage):
        assert [name for name in "abcd" if storage.groups.get(name)] == ["b", "d"]
        await storage.lifecycle.alter_topic("grown", {"partitions": 2})

    start_broker(log_dir, file, work)
    caplog.clear()
    assert start_broker(log_dir, file, work) == "starts_clean"
    assert [n for n in "abcd" if f"group {n} is skipped" in caplog.text] == ["a", "c"]


@pytest.mark.parametrize(
    ("settings", "client_host", "monitoring_host"),
    [
        ({}, "127.0.0.1", "127.0.0.1"),
        ({"host": "127.0.0.2"}, "127.0.0.2", "127.0.0.1"),
        ({"host": "localhost", "monitoring_host": "127.0.0.3"}, "127.0.0.1", "127.0.0.3"),
    ],
)
def test_clients_and_monitoring_have_their_own_addresses(
    tmp_path, monkeypatch, settings, client_host, monitoring_host
):
    hosts, create = {}, socket.create_server

    def recording(*arguments, **options):
        listener = create(*arguments, **options)
        host, port = listener.getsockname()
        hosts[port] = host
        return listener

    async def check(process):
        assert [hosts[port] for port in process.ports] == [client_host, *[monitoring_host] * 2]

    monkeypatch.setattr(socket, "create_server", recording)
    run_process(tmp_path, check, **settings)
