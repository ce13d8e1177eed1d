"""The steps for a damaged backup or a tar file build a new directory, and change nothing."""

import json
import os
import re
from pathlib import Path

import pytest
from support.repairs import SECOND, change, here, made, read_files
from support.rides import follow, verdict_document

from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures


def install(site, said):
    """Follow the steps that `recover` has printed."""
    (options,) = re.findall(r"cursus replace --log-dir BROKERS_LOG_DIR (.*)", said)
    site.run(f"cursus replace --log-dir logs {options} && systemctl start cursus")


@pytest.mark.parametrize("kind", ["single", "member without a list", "side", "archive"])
def test_a_damaged_backup_is_only_recovered_into_a_new_directory(kind):
    paths = {"single": "monday", "side": "live/a/backup", "archive": "old-logs"}
    path = Path(paths.get(kind, "series/2030-01-28T030000Z")).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    os.rename("log" if kind == "archive" else "fresh", path)
    (path / SECOND.relative_to("log")).unlink()  # a broker would keep its directory, with a gap
    if kind == "side":
        os.symlink("a", "live/current")
    elif kind == "archive":
        path.chmod(0o500)
    elif kind != "single":
        (path / "SHA256SUMS+backup").unlink()
    document = verdict_document(path)
    new_dir = Path(f"{path.name}-recovered").absolute()
    commands = [step["command"] for step in document["way_out"] if step["command"]]
    assert commands == [f"inspect-db recover {path} -o {new_dir} --allow-missing"]
    assert [offer["kind"] for offer in document["offers"]] == ["is_backup"]
    assert not re.search("systemctl|[Ss]top the|cursus replace", json.dumps(document["way_out"]))


@pytest.mark.slow
def test_the_steps_of_a_damaged_backup_and_of_its_recovery_leave_it_alone(site):
    site.send("first", ["a"], roll=True)
    site.send("first", ["b"], roll=True)
    site.send("first", ["c"])
    site.run("cursus backup --log-dir logs -o monday && rm -f monday/first/*segment_*01.log")
    before = read_files(site.work / "monday")
    (step,) = json.loads(site.run("inspect-db verdict monday --json", (4,)))["way_out"][-1:]
    said = site.run(step["command"])
    assert read_files(site.work / "monday") == before
    install(site, said)
    assert site.read("first") == ["a", "c"]


@pytest.mark.slow
def test_the_step_for_a_tar_file_uses_its_backup(site):
    site.send("first", ["apple", "birch", "cedar"])
    site.run("cursus backup --log-dir logs -o monday")
    (log,) = site.logs.glob("first/*.log")
    log.write_bytes(log.read_bytes().replace(b"birch", b"birth"))
    site.run("tar -czf ticket.tgz logs")
    options = "--config cursus.json --fill-from monday --same-topic first"
    document = json.loads(site.run(f"inspect-db verdict ticket.tgz {options} --json", (4,)))
    assert len(document["incidents"]) == 1
    command = re.search("`(inspect-db recover .*?)`", document["way_out"][0]["text"])[1]
    assert all(word in command for word in ("--config", "--fill-from", "--same-topic=first"))
    said = site.run(command.replace("ARCHIVE", "ticket.tgz").replace("NEW_DIR", "new"))
    install(site, said)
    assert site.read("first") == ["apple", "birch", "cedar"]


@pytest.mark.parametrize("proof", ["lock file", "configuration"])
def test_a_restored_directory_with_its_checksum_list_keeps_its_steps(proof, capsys):
    change("fresh" / SECOND.relative_to("log"), 12)
    options = []
    if proof == "lock file":
        Path("fresh/.cursus.lock").touch()
    else:
        Path("broker.json").write_text(json.dumps({"log_dir": os.path.abspath("fresh")}))
        options = ["--config", "broker.json"]
    assert run(["verdict", "fresh", "--json", *options]) == 4
    follow(json.loads(capsys.readouterr().out))
    assert run(["verdict", "fresh", *options]) == 0
