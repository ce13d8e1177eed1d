"""``cursus backup --series`` as the shipped units run it, beside a real broker."""

import os
import re
import shlex
import subprocess
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.broker_process import BrokerProcess
from support.busy_days import Application
from support.rides import verdict_document
from support.warm_commands import warm_commands

from cursus.backup import surplus
from cursus.backup.series import checks
from cursus.backup.series.decisions import Outcome
from cursus.backup.series.request import Request
from cursus.backup.staging import Backup
from cursus.cli.backup import backup

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "deploy" / "cursus-backup.service"
RELEASED_UNIT = ROOT / "tests" / "stored" / "0.14.0" / "cursus-backup.service"
USERS = "operator:hush-hush:*"


@pytest.fixture
def shop(tmp_path):
    application = Application(tmp_path / "data")
    application.work(2)
    (tmp_path / "backups").mkdir()
    (tmp_path / "cursus.yaml").write_text(f"log_dir: {tmp_path}/data\nenable_sasl: true\n")
    return application


def execute(words, **variables):
    env = os.environ | variables | {"PATH": f"{warm_commands()}:{os.environ['PATH']}"}
    done = subprocess.run(words, env=env, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def run_unit(unit, root, **variables):
    (line,) = re.findall(r"^ExecStart=(.*)", unit.read_text().replace("\\\n", " "), re.MULTILINE)
    for shipped, own in {
        "/opt/cursus/bin": warm_commands(),
        "/var/lib/cursus": root / "data",
        "/var/backups/cursus": root / "backups",
        "/etc/cursus": root,
        "sync -f": "true",  # it would wait for the files of all other tests
    }.items():
        line = line.replace(shipped, str(own))
    return execute(shlex.split(re.sub(r"([$%])\1", r"\1", line)), **variables)


def test_the_unit_deletes_nothing_unless_it_is_told_to():
    assert not re.search(r"^Environment=|--keep", UNIT.read_text(), re.MULTILINE)


@pytest.mark.slow
def test_the_released_unit_and_this_one_continue_each_other(shop, tmp_path):
    with BrokerProcess(
        shop.log_dir, enable_sasl=True, sasl_users=USERS, log_index_size_bytes=1 << 20
    ):
        for number, unit in enumerate((RELEASED_UNIT, UNIT, RELEASED_UNIT)):
            time.sleep(bool(number))  # the released unit needs a new second for its name
            status, output = run_unit(unit, tmp_path, KEEP_BACKUPS="1")
            assert (status, "none differs" in output) == (0, bool(number)), output
            assert len(list(tmp_path.glob("backups/2*"))) == 1


@pytest.mark.slow
def test_the_printed_verdict_works_in_a_container_and_has_no_token(shop, tmp_path):
    config = tmp_path / "cursus.yaml"
    config.write_text(
        "log_dir: /elsewhere\nenable_sasl: true\nlog_retention_hours: -1\n"
        "sasl_users: [{principal: a, token: hush-hush, permissions: [admin]}]\n"
    )
    (folder := tmp_path / "it's  a $HOME\\n").mkdir()
    words = ["cursus", "backup", "--log-dir", shop.log_dir, "--series", folder]
    variables = {"CONFIG_PATH": str(config), "SASL_USERS": USERS}
    os.utime(shop.segments("rides")[0], (1, 1))
    assert execute(words, **variables)[0] == 0
    shop.remove("rides", 0)
    status, output = execute(words, **variables)
    assert status == 1
    assert "hush" not in output + "".join(it.read_text() for it in folder.iterdir() if it.is_file())
    status, page = execute(["sh", "-c", re.search("inspect-db verdict .*", output)[0]])
    assert (status, "cursus repair" in page) == (4, True), page


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "suffix"), [("colour: blue", ""), ("max_topics: many", ".unchecked")]
)
def test_only_a_mistake_in_its_own_settings_leaves_a_backup_unchecked(
    shop, tmp_path, mistake, suffix
):
    (config := tmp_path / "cursus.yaml").write_text(f"{mistake}\nshape: round")
    words = ["cursus", "backup", "--log-dir", shop.log_dir, "--series", tmp_path / "backups"]
    status, output = execute(words, CONFIG_PATH=str(config))
    assert (status, "is not a setting" in output) == (int(bool(suffix)), True), output
    assert not re.search(r"\\n|[?:]\.$", output, re.MULTILINE), output
    assert [it.suffix for it in tmp_path.glob("backups/2*")] == [suffix]


def test_a_run_in_the_image_needs_no_logins_and_can_pass_its_file_on(tmp_path):
    (config := tmp_path / "cursus.yaml").write_text("log_dir: /data\nmax_topics: 5")
    variables = {"BROKER_HOST": "0.0.0.0", "LOG_DIR": "/elsewhere"}
    request = Request("/data", "/series", config_file=str(config), environment=variables)
    assert (request.list_warnings(), request.find_config_for_verdict()) == ((), str(config))
    variables["MAX_TOPICS"] = "9"
    assert request.find_config_for_verdict() is None
    config.write_text("max_topics: 9\ncolour: blue")
    assert request.find_config_for_verdict() is None


def test_a_run_repeats_the_warnings_about_the_configuration(tmp_path):
    (config := tmp_path / "cursus.yaml").write_text("colour: blue\n")
    words = ["--log-dir", "absent", "--series", tmp_path, "--config", config]
    assert re.search("warning: .*colour", CliRunner().invoke(backup, map(str, words)).stderr)


@pytest.mark.slow
def test_a_backup_with_the_name_of_an_archive_gets_a_warning(shop, tmp_path):
    for name, warns in (("b.tar.gz", True), ("b.old", False)):
        result = CliRunner().invoke(backup, [f"--log-dir={shop.log_dir}", f"-o{tmp_path / name}"])
        assert (result.exit_code, "is a directory" in result.stderr) == (0, warns)


def test_an_inspector_that_dies_gives_no_result(monkeypatch):
    start = surplus.start_child
    monkeypatch.setattr(surplus, "start_child", lambda *_: start("sys", "exit"))
    verdict, _ = checks.check_backup({}, Backup("new", 0, 0, False, ()), ())
    assert verdict[:2] == (
        Outcome.NO_RESULT,
        ("The new backup could not be checked: the inspector ended with code 0",),
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "Pass either"),
        (["-o", "a", "--series", "b"], "--output and --series cannot be used together"),
        (["-o", "a", "--keep", "2"], "--keep needs --series"),
        (["-o", "a", "--new-series"], "--new-series needs --series"),
        (["--series", "b", "--keep", "0"], "--keep"),
        (["--series", ""], "--series is empty"),
        (["--series", "b", "--config", ""], "--config is empty"),
    ],
)
def test_contradictory_options_are_refused(options, message):
    result = CliRunner().invoke(backup, ["--log-dir", "absent", *options])
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.slow
def test_the_sandbox_of_the_released_unit_is_not_reported_beside_a_broker(shop, monkeypatch):
    def list_offers():
        with monkeypatch.context() as patch:
            patch.setattr(os, "statvfs", lambda _: read_only)
            return [it["kind"] for it in verdict_document(shop.log_dir)["offers"]]

    *sizes, flags, name_max = os.statvfs(shop.log_dir)
    read_only = os.statvfs_result((*sizes, flags | os.ST_RDONLY, name_max))
    assert list_offers() == ["permissions"]
    with shop.running():
        assert list_offers() == []
