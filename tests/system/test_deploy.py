"""The files in deploy/ are good: as far as a tool here can say."""

import asyncio
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from server.process_help import run_process
from server.running import free_port

import cursus
from cursus.server.monitoring.readiness import Phase
from cursus.settings.load import load
from cursus.settings.table import Config, ConfigError

ROOT = Path(__file__).resolve().parents[2]
HEALTH_CHECK = str(ROOT / "deploy" / "health_check.py")


def test_the_example_configuration_is_accepted() -> None:
    loaded = load(file=str(ROOT / "deploy" / "cursus.yaml"))
    assert loaded.config.log_dir == "/var/lib/cursus"
    assert (loaded.config.host, loaded.config.monitoring_host) == ("127.0.0.1", "127.0.0.1")
    assert loaded.config.backup_series_dir == "/var/backups/cursus"
    assert loaded.config.log_retention_hours == -1
    assert not loaded.warnings


def test_commented_settings_are_accepted_too(tmp_path: Path) -> None:
    text = (ROOT / "deploy" / "cursus.yaml").read_text("utf-8")
    everything = re.sub(r"^# (?=\w+: |\w+:$|  )", "", text, flags=re.MULTILINE)
    assert load_with_own_tokens(everything, tmp_path / "all.yaml").use_tls


def test_the_sample_of_the_manual_is_accepted(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "configuration.md").read_text("utf-8")
    load_with_own_tokens(page.split("```yaml")[1].partition("```")[0], tmp_path / "sample.yaml")


@pytest.mark.parametrize(
    ("heading", "severity"), [("Critical alerts", "critical"), ("Warnings", "warning")]
)
def test_the_manual_has_one_row_for_each_alert(heading: str, severity: str) -> None:
    page = (ROOT / "docs" / "monitoring.md").read_text("utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    (group,) = yaml.safe_load(read_shipped("alerts.yml"))["groups"]
    alerts = [rule for rule in group["rules"] if "alert" in rule]
    names = [rule["alert"] for rule in alerts if rule["labels"]["severity"] == severity]
    assert re.findall(r"^\| `(\w+)` \| .+ \| .+ \|$", section, re.MULTILINE) == names


def load_with_own_tokens(sample: str, file: Path) -> Config:
    """Check that a sample has no token that works, and has a user who can manage topics."""
    assert not re.search(r"^ +token:.", sample, re.MULTILINE)
    file.write_text(sample)
    with pytest.raises(ConfigError, match="a user has no token; write one"):
        load(file=str(file))
    file.write_text(sample.replace(" token:\n", " token: secret\n"))
    config = load(file=str(file)).config
    assert config.enable_sasl
    assert config.sasl_users[0].permissions == {"admin", "topic.read", "group"}
    return config


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd-analyze here")
def test_the_units_are_accepted(tmp_path: Path) -> None:
    names = (
        "cursus.service",
        "cursus-backup.service",
        "cursus-backup.timer",
        "docker-backup.service",
        "cursus-live-copy.service",
    )
    for name in names:
        unit = (ROOT / "deploy" / name).read_text("utf-8")
        (tmp_path / name).write_text(
            re.sub("=/opt/cursus/bin/cursus|=/usr/bin/docker", "=/bin/true", unit)
        )
    command = ["systemd-analyze", "verify", *(str(tmp_path / name) for name in names)]
    found = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (found.returncode, found.stderr) == (0, "")


def test_the_health_check_of_the_image_asks_the_broker_itself(tmp_path: Path) -> None:
    async def look(process) -> None:
        port, proxy = str(process.config.health_check_port), f"http://127.0.0.1:{free_port()}"
        env = os.environ | {"HEALTH_CHECK_PORT": port, "http_proxy": proxy, "no_proxy": ""}
        for phase, status in ((Phase.SERVING, 0), (Phase.STOPPING, 1)):
            process.readiness.phase = phase
            check = await asyncio.create_subprocess_exec(sys.executable, HEALTH_CHECK, env=env)
            assert await check.wait() == status
        check = await asyncio.create_subprocess_exec(sys.executable, HEALTH_CHECK, "/live", env=env)
        assert await check.wait() == 0

    run_process(tmp_path / "logs", look)


@pytest.mark.parametrize(
    ("variable", "text", "port"),
    [
        ("", "health_check_port: 81", 81),
        ("82", "health_check_port: 81", 82),
        ("", "health_check_port: 81\nuse_tls: perhaps", 81),
        ("", "log_format: json", 9080),
        ("", "half: [an edit", 9080),
    ],
)
def test_the_health_check_finds_its_port(tmp_path, monkeypatch, variable, text, port) -> None:
    (tmp_path / "cursus.yaml").write_text(text)
    monkeypatch.setenv("CONFIG_PATH", str(tmp_path / "cursus.yaml"))
    monkeypatch.setenv("HEALTH_CHECK_PORT", variable)
    assert runpy.run_path(HEALTH_CHECK)["find_address"]() == ("127.0.0.1", port)


def test_the_health_check_follows_the_monitoring_address(tmp_path, monkeypatch) -> None:
    (tmp_path / "cursus.yaml").write_text("monitoring_host: 10.0.0.5")
    monkeypatch.setenv("CONFIG_PATH", str(tmp_path / "cursus.yaml"))
    assert runpy.run_path(HEALTH_CHECK)["find_address"]() == ("10.0.0.5", 9080)


def test_the_builder_gets_exactly_what_the_image_copies() -> None:
    copied = re.findall(r"(?m)^COPY (?:--chown\S+ )?(\w.*) \S+$", read_shipped("Dockerfile"))
    permitted = re.findall(r"(?m)^!(.*)", (ROOT / ".dockerignore").read_text("utf-8"))
    assert sorted(permitted) == sorted(" ".join(copied).split())


def test_the_repair_pod_has_the_account_and_the_volumes_of_the_broker() -> None:
    *others, stateful = yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text("utf-8"))
    broker = stateful["spec"]["template"]["spec"]
    repair = yaml.safe_load((ROOT / "deploy" / "kubernetes-repair.yaml").read_text("utf-8"))["spec"]
    for key in ("securityContext", "volumes"):
        assert repair[key] == broker[key]
    for key in ("image", "securityContext", "volumeMounts"):
        assert repair["containers"][0][key] == broker["containers"][0][key]
    claims = [it["metadata"]["name"] for it in others if it["kind"] == "PersistentVolumeClaim"]
    assert [it["persistentVolumeClaim"]["claimName"] for it in broker["volumes"][:2]] == claims
    image = (ROOT / "deploy" / "Dockerfile").read_text("utf-8")
    assert f"\nUSER {broker['securityContext']['runAsUser']}\n" in image
    group = broker["securityContext"]["runAsGroup"]
    assert re.search(r"useradd .*--gid (\d+)", image)[1] == str(group)
    assert f"install -D -m 0640 -g {group} " in read_shipped("README.md")
    assert broker["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    paths = " ".join(it["mountPath"] for it in broker["containers"][0]["volumeMounts"][:2])
    assert f"-o cursus -g cursus -m 0750 {paths}\n" in image


def test_the_pod_advertises_its_name_in_the_service() -> None:
    *_, service, stateful = yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_bytes())
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    namespace, host, *_ = container["env"]
    assert namespace["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.namespace"}}
    value = host["value"].replace(f"$({namespace['name']})", "shop")
    loaded = load(environment={namespace["name"]: "shop", host["name"]: value})
    name = f"{stateful['metadata']['name']}-0.{service['metadata']['name']}.shop.svc"
    assert (loaded.config.advertised_address, list(loaded.warnings)) == ((name, 9000), [])


def read_shipped(name: str) -> str:
    return (ROOT / "deploy" / name).read_text("utf-8")


def test_the_timers_of_containers_run_the_commands_of_the_page() -> None:
    account, role, binding, job = yaml.safe_load_all(read_shipped("kubernetes-backup.yaml"))
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    docker = read_shipped("docker-backup.service").partition("ExecStart=/usr/bin/")[2].strip()
    for command in (docker, " ".join(container["command"] + container["args"])):
        assert command.endswith("--series /var/backups/cursus --keep 2")
        assert f"\n    {command}\n" in read_shipped("README.md")
    assert job["spec"]["concurrencyPolicy"] == "Forbid"
    assert 20 * 3600 < job["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"] < 24 * 3600
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert [it["resourceNames"] for it in role["rules"]] == [["cursus-0"], ["cursus-0"]]
    assert (
        pod["serviceAccountName"] == binding["subjects"][0]["name"] == account["metadata"]["name"]
    )
    assert binding["roleRef"]["name"] == role["metadata"]["name"]


def load_in_container(file: Path, variables: dict[str, str]) -> Config:
    """Return the settings of a broker in the image, with ``file`` as its mounted configuration."""
    in_image = dict(re.findall(r"([A-Z_]+)=(\S+)", read_shipped("Dockerfile")))
    assert variables["CONFIG_PATH"] == "/etc/cursus/cursus.yaml"
    return load(environment=in_image | variables | {"CONFIG_PATH": str(file)}).config


def read_docker_variables() -> dict[str, str]:
    command = re.search(r"docker run -d .*? cursus\n", read_shipped("README.md"), re.DOTALL)[0]
    return dict(re.findall(r"-e (\w+)=(\S+)", command))


def read_pod_variables() -> dict[str, str]:
    *_, stateful = yaml.safe_load_all(read_shipped("kubernetes.yaml"))
    variables = stateful["spec"]["template"]["spec"]["containers"][0]["env"]
    return {it["name"]: it.get("value", "") for it in variables}


@pytest.mark.parametrize("read_variables", [read_docker_variables, read_pod_variables])
def test_a_container_starts_only_with_users(tmp_path: Path, read_variables) -> None:
    file, text = tmp_path / "cursus.yaml", read_shipped("cursus.yaml")
    file.write_text(text)
    with pytest.raises(ConfigError, match="sasl_users"):
        load_in_container(file, read_variables())
    text = re.sub(r"(?m)^# (?=sasl_users|  )", "", text)
    file.write_text(text.replace(" token:\n", " token: secret\n"))
    config = load_in_container(file, read_variables())
    assert config.enable_sasl
    assert (config.host, config.monitoring_host) == ("0.0.0.0", "127.0.0.1")
    assert config.backup_series_dir == "/var/backups/cursus"


def test_the_pod_mounts_the_secret_of_the_page_and_probes_from_inside() -> None:
    *_, stateful = yaml.safe_load_all(read_shipped("kubernetes.yaml"))
    pod = stateful["spec"]["template"]["spec"]
    (secret,) = (it["secret"] for it in pod["volumes"] if "secret" in it)
    name = re.search(r"create secret generic (\S+)", read_shipped("README.md"))[1]
    assert secret == {"secretName": name, "defaultMode": 0o440}
    (container,) = pod["containers"]
    for probe, path in (("livenessProbe", "/live"), ("readinessProbe", "/ready")):
        command = ["python", "/opt/cursus/health_check.py", path]
        assert container[probe]["exec"] == {"command": command}


def test_the_newest_entry_of_the_changelog_is_this_version() -> None:
    entries = re.findall(r"^## (\S+)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    assert entries[0] == cursus.__version__
