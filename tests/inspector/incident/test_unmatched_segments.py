"""Logs and checksums that may not belong together, with each way out followed on a real broker."""

import json
import re
import shutil

import pytest
from click.testing import CliRunner
from support.operator_site import make_names

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.formats.record import Record
from inspect_db.cli.program import run

DOUBT = "may not belong together"
REAL, TRIAL = make_names("real", 40, 10), make_names("test", 30, 10)
#: Only every third record has the length of the trial's record at its offset.
VARYING = [it + "x" * (number % 3) for number, it in enumerate(REAL)]


def write(path, values, *, partitions=1, checksums=True):
    with BlockingRuntime.start(str(path)) as runtime:
        runtime.storage.create_topic("first", {"partitions": partitions})
        records = [Record(key=it.encode(), payload=it.encode()) for it in values]
        for partition in range(partitions):
            runtime.storage.publish("first", partition, records)
        runtime.storage.register_group("billing", "first", partitions)
    for file in () if checksums else path.glob("*/*.crc"):
        file.unlink()
    return path


def copy_over_trial(site, ledger):
    """Copy a store without checksums over one with them, as ``rsync -a`` does."""
    site.send("first", TRIAL)
    with site.storage() as storage:  # its record has the only slot of `__consumer_offsets`
        storage.register_group("billing", "first", 1)
    source = write(site.work / "old-host", ledger, checksums=False)
    shutil.copytree(source, site.logs, dirs_exist_ok=True)
    return source


def edit(directory, old, new):
    for log in (directory / "first").glob("*.log"):
        log.write_bytes(log.read_bytes().replace(old, new))


def get_choices(verdict):
    """Return the commands that keep and that recover. No script may run either unread."""
    assert (DOUBT in verdict["incidents"][0]["text"], verdict["remedy"]) == (True, "by_hand")
    assert [it["command"] for it in verdict["way_out"]] == ["systemctl stop cursus", None, None]
    text = verdict["way_out"][-1]["text"]
    assert "cannot undo" in text
    commands = re.findall(r"`((?:cursus keep-record|inspect-db recover) .*?)`", text)
    offers = {it["kind"]: it["command"] for it in verdict["offers"]}
    assert commands == [offers["keep_record"], offers["trust_checksums"]]
    return commands


def recover(site, command):
    screen = site.run(command)
    site.take({"way_out": site.recovery(command, screen).report["steps"]})
    return " ".join(screen.split())


@pytest.fixture
def ask(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run_verdict(logs, *backups, as_json=True):
        options = [f"--fill-from={it}" for it in backups]
        assert run(["verdict", str(logs), *options, *["--json"] * as_json]) in {4, 5}
        output = capsys.readouterr().out
        return json.loads(output) if as_json else output

    return run_verdict


@pytest.mark.slow
@pytest.mark.parametrize(("ledger", "has_source"), [(REAL, True), (VARYING, False)])
def test_logs_that_were_copied_over_a_trial_are_kept_whole(site, ledger, has_source):
    source = copy_over_trial(site, ledger)
    site.back_up("after")
    verdict = site.ask()
    alarm = verdict["verdict"]  # it depends on the length of the time in the registration
    assert alarm in {"refuses", "starts_with_damage"}
    assert "(first/0, __consumer_offsets/" in verdict["incidents"][0]["text"]
    keep, _ = get_choices(verdict)
    if has_source:
        site.backups.append(source)
        verdict = site.ask()
        assert (verdict["verdict"], verdict["impact"]) == (alarm, [])
        assert "cannot undo" in verdict["way_out"][1]["text"]
        site.take(verdict)
    else:
        site.run(f"{keep} && systemctl start cursus")
    site.run("echo new | cursus produce first")
    assert site.read("first") == [*ledger, "new"]
    site.run("inspect-db verdict logs --strict")


@pytest.mark.slow
def test_recover_ignores_the_checksums_that_a_backup_shows_to_be_foreign(site):
    copy_over_trial(site, VARYING)
    screen = recover(site, "inspect-db recover logs -o new --fill-from old-host")
    assert "belong to other logs" in screen
    assert site.read("first") == VARYING


@pytest.mark.slow
@pytest.mark.parametrize("has_backup", [True, False])
def test_an_edit_of_every_record_is_not_kept(site, has_backup):
    site.send("first", REAL[:5], roll=True)
    site.send("first", TRIAL)
    if has_backup:
        site.back_up("before")
    edit(site.logs, b"test", b"best")
    site.back_up("after")
    verdict = site.ask()
    if has_backup:
        assert "were edited or replaced" in verdict["incidents"][0]["text"]
        site.take(verdict)
    else:
        assert DOUBT in recover(site, get_choices(verdict)[1])
    assert site.read("first") == REAL[:5] + TRIAL * has_backup


@pytest.mark.slow
def test_a_backup_that_matches_the_checksums_replaces_records_of_any_length(site):
    site.send("first", VARYING[:20])
    site.back_up("before")
    for log in write(site.work / "trial", TRIAL).glob("first/*.log"):
        shutil.copy(log, site.logs / "first")
    verdict = site.ask()
    assert "keep-record" not in str(verdict)
    site.take(verdict)
    assert site.read("first") == VARYING[:20]


@pytest.mark.slow
def test_logs_that_were_put_back_after_a_truncation(site):
    site.send("first", VARYING)
    site.back_up("before")
    site.truncate("first")
    site.send("first", TRIAL)
    site.back_up("truncated")
    for file in (site.work / "before/first").glob("partition_0*"):
        if file.suffix != ".crc":
            shutil.copy(file, site.logs / "first")
    get_choices(site.ask())  # each backup confirms another side
    site.backups.pop()
    site.take(site.ask())
    assert site.read("first") == VARYING


@pytest.mark.slow
def test_the_verdict_and_its_command_stay_short_with_many_partitions(tmp_path, ask):
    logs = write(tmp_path / "logs", TRIAL[:1], partitions=30)
    source = write(tmp_path / "source", REAL[:2], partitions=30, checksums=False)
    shutil.copytree(source, logs, dirs_exist_ok=True)
    text = ask(logs, as_json=False)
    assert "31 segments" in text
    assert len(text) < 4500, text
    assert get_choices(ask(logs))[0] == f"cursus keep-record --unmatched {logs}"
    for sentence in ("Discarded the checksums of 31 segments", "Nothing to do"):
        assert sentence in CliRunner().invoke(main, ["keep-record", "--unmatched", "logs"]).output
    assert run(["verdict", "logs", "--strict"]) == 0


def test_a_later_backup_without_its_checksum_files_proves_nothing(tmp_path, ask):
    logs = write(tmp_path / "logs", REAL)
    edit(logs, b"real", b"seal")
    get_choices(ask(logs, shutil.copytree(logs, "copy", ignore=shutil.ignore_patterns("*.crc"))))
    # Without another checked log, no file shows how the backup was made.
    for file in (logs / layout.INTERNAL_TOPIC).glob("*.crc"):
        file.unlink()
    assert "proves nothing if it was copied" in ask(logs, "copy")["way_out"][1]["text"]


@pytest.mark.slow
def test_the_choice_about_a_backup_is_made_on_a_copy(tmp_path, ask):
    logs = write(tmp_path / "logs", REAL)
    edit(logs, b"real", b"seal")
    CliRunner().invoke(main, ["backup", "--log-dir", "logs", "-o", "night"])
    assert f"{layout.CHECKSUM_LIST}, delete that" in ask("night")["way_out"][-1]["text"]
    get_choices(ask(shutil.copytree("night", "copy", ignore=lambda *_: [layout.CHECKSUM_LIST])))


@pytest.mark.slow
def test_keeping_spares_the_checksums_that_a_recovery_needs(tmp_path, ask):
    logs = write(tmp_path / "logs", REAL, partitions=2)
    backup = shutil.copytree(logs, "copy", ignore=shutil.ignore_patterns("partition_1_seg*"))
    edit(logs, b"real", b"seal")
    verdict = ask(logs, backup)
    assert "confirms the checksums of 1 other segment" in verdict["way_out"][-1]["text"]
    keep, _ = get_choices(verdict)
    assert "Kept 30 corrupt records of first/1" in CliRunner().invoke(main, keep.split()[1:]).output
    assert "were edited or replaced" in ask(logs, backup)["incidents"][0]["text"]


@pytest.mark.parametrize("values", [["real"], ["real", "real", "x"]])
def test_a_single_record_or_an_intact_one_means_ordinary_damage(tmp_path, ask, values):
    logs = write(tmp_path / "logs", values)
    edit(logs, b"real", b"seal")
    verdict = ask(logs)
    assert DOUBT not in str(verdict)
    assert verdict["remedy"] == "rebuild"
    result = CliRunner().invoke(main, ["keep-record", "--unmatched", "logs"])
    assert (result.exit_code, "no record was kept" in result.output) == (1, True)
