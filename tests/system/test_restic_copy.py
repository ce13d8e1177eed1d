"""The server guide's copy with restic, and the backup guide's restore after the disk has died."""

import json
import os
import re
import shlex
import shutil
import subprocess

import pytest
from campaigns.server import guide
from support.bank import Bank
from support.operator_site import site  # noqa: F401
from support.wheel import ROOT

pytestmark = pytest.mark.skipif(
    not (shutil.which("restic") and shutil.which("systemd-analyze")), reason="run make test-deps"
)
UNIT = ROOT / "deploy/cursus-copy.service"
NIGHT = "cursus backup --log-dir logs --series series --config cursus.json"
PAGE = (ROOT / "docs/backup.md").read_text()
SECTION = PAGE.partition("## The disk and its backups are lost")[2].partition("\n## ")[0]
LIST_COPIES, LIST_BACKUPS, RESTORE, START = re.findall(r"(?:\n    .*)+", SECTION)
SETUP = [it for it in guide.find_block("Copy the backups elsewhere", "init") if it[0] == "("]
LOG_IN = "set -a; . /etc/cursus-copy.env"
PATHS = {
    "/var/lib/cursus": "logs",
    "/var/backups/cursus": "series",
    "/etc/cursus/cursus.yaml": "cursus.json",
    "/etc/cursus-copy.env": "copy.env",
}


def follow(server, *commands, allowed=(0,)):
    script = "\n".join(("set -e", *commands)).replace(" cursus-backup.timer", "")
    for path, name in PATHS.items():
        script = script.replace(f"'{path}", f"'{server.work / name}")  # already in quotes
        script = script.replace(path, shlex.quote(str(server.work / name)))
    return server.run(script, allowed)


def run_unit(server, allowed=(0,)):
    unit = UNIT.read_text().replace("%%", "%")
    # Unlike a shell, systemd does not set PWD.
    unit = re.sub("WorkingDirectory=(.*)", r"ExecStart=cd \1; unset PWD", unit)
    unit = unit.replace("\nEnvironment=", "\nExecStart=export ")
    follow(server, LOG_IN, *re.findall("ExecStart=(.*)", unit), allowed=allowed)


def read_times(log_dir):
    return {path.relative_to(log_dir): path.stat().st_mtime_ns for path in log_dir.glob("*/*.log")}


def test_systemd_accepts_the_unit():
    done = subprocess.run(["systemd-analyze", "verify", UNIT], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


def create_repository(server):
    server.environment = {
        key: value for key, value in server.environment.items() if not key.startswith("RESTIC_")
    }
    server.environment["RESTIC_CACHE_DIR"] = f"{server.work}/cache"
    follow(server, 'repository="$PWD/other disk"', *SETUP)


@pytest.mark.slow
def test_the_step_of_the_upgrade_forgets_only_old_copies_behind_a_link(site):  # noqa: F811
    site.run("mkdir large foreign; ln -s large series; touch large/a foreign/b")
    create_repository(site)
    follow(
        site,
        LOG_IN,
        "restic backup foreign --time '2020-01-01 03:00:00'",
        "(cd large; restic backup . --time '2020-01-02 03:00:00')",
        "(cd series; restic backup . --time '2020-01-10 03:00:00')",
    )
    page = (ROOT / "CHANGELOG.md").read_text()
    follow(site, *(it for it in re.findall(r"(?:\n    .*)+", page) if "restic forget" in it))
    snapshots = json.loads(follow(site, LOG_IN, "restic snapshots --json"))
    assert [it["time"][:10] for it in snapshots] == ["2020-01-01", "2020-01-10"]


@pytest.mark.slow
def test_a_broker_comes_back_from_the_repository(site):  # noqa: F811
    site.run("mkdir large; ln -s large series")
    site.environment["work"] = f"{site.work}/my work"
    create_repository(site)
    follow(site, "repository=other", *SETUP, allowed=(1, 2))  # this must keep the password
    run_unit(site, allowed=(2,))  # the volume is empty
    old_copy = "restic backup . --host replaced --time '2020-01-01 03:00:00'"
    follow(site, LOG_IN, "cd series; echo private > deleted", old_copy, "rm deleted")

    bank = Bank(site)
    ledger, times = bank.pass_day(), read_times(site.logs)
    site.run(NIGHT)
    bank.pass_day()
    site.run(f"MAX_TOPICS=many {NIGHT}", (1,))
    site.run("mkdir series/.cursus-backup-killed series/being-deleted series/live")
    site.run("mkdir series/cursus-repairs")
    run_unit(site)

    site.run("rm -r logs series cache && mkdir logs series && systemctl start cursus")
    (site.environment["snapshot"],) = re.findall(r"(?m)^[0-9a-f]{8}", follow(site, LIST_COPIES))
    name, failed, *others = re.findall(r"(?m)^/(.+)", follow(site, LOG_IN, LIST_BACKUPS))
    assert (failed.endswith(".unchecked"), others) == (True, ["last-run.json", "series.json"])
    site.environment["name"] = name
    follow(site, LOG_IN, "ulimit -f 1", RESTORE, allowed=(1,))  # leaves unfinished files
    assert not (site.logs / "transfers").exists()
    follow(site, LOG_IN, RESTORE)
    assert read_times(site.logs) == times
    indexes = list(map(os.stat, site.logs.glob("*/*.index")))
    assert 512 * sum(it.st_blocks for it in indexes) < sum(it.st_size for it in indexes) / 10
    follow(site, START)
    bank.check(ledger)

    site.run(f"{NIGHT} --new-series")
    assert "none differs" in site.run(NIGHT)
    run_unit(site)
    assert len(json.loads(follow(site, LOG_IN, "restic snapshots --json"))) == 2
