"""Each option takes each kind of copy, and the configuration's copies are used without one."""

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.repairs import (
    ACTIVE,
    FIRST,
    SECOND,
    change,
    here,
    made,
    make_value,
    open_storage,
    read_bytes,
    repair,
    send,
)
from support.rides import copy, follow

from cursus.backup.staging import back_up
from cursus.cli.main import main
from inspect_db.cli.program import run
from inspect_db.salvage.backups import choice

__all__ = ["here", "made"]  # fixtures

CONFIGURED = "log --config broker.json"
LIVE = "series/live/current/backup"


def name_night(day, grade=""):
    return f"series/2020-01-{day:02}T030000Z{grade and '.'}{grade}"


def add_night(day, grade="", source="log"):
    back_up(source, name_night(day, grade))
    return name_night(day, grade)


def add_live_copy():
    os.makedirs("series/live/a")
    back_up("log", "series/live/a/backup")
    os.symlink("a", "series/live/current")


@pytest.fixture(autouse=True)
def series(here, monkeypatch):
    for name in ("CONFIG_PATH", "LOG_DIR", "BACKUP_SERIES_DIR"):
        monkeypatch.delenv(name, raising=False)
    os.mkdir("series")
    Path("broker.json").write_text('{"log_dir": "log", "backup_series_dir": "series"}')


@pytest.fixture
def inspect(capsys):
    def run_command(words):
        status = run(words.split())
        output, notes = capsys.readouterr()
        return status, output, " ".join(notes.split()).replace(f"{os.getcwd()}/", "")

    return run_command


@pytest.fixture
def judge(inspect):
    """Return the exit code, the copies that were compared, and the JSON."""

    def run_verdict(words=CONFIGURED):
        status, output, _ = inspect(f"verdict {words} --json")
        document = json.loads(output)
        return status, [os.path.relpath(it["copy"]) for it in document["comparisons"]], document

    return run_verdict


def replace_with(source, archive="archive"):
    words = ["replace", "--log-dir=log", f"--with={source}", f"--archive={archive}", "--execute"]
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    return result.exit_code, " ".join(result.output.split()).replace(f"{os.getcwd()}/", "")


def count_orders(numbers, folder="log"):
    logs = b"".join(it.read_bytes() for it in Path(folder, "orders").glob("*.log"))
    return sum(make_value(number) in logs for number in numbers)


def list_commands(document):
    return [step["command"] for step in document["way_out"] if step["command"]]


# -- which copies are used -----------------------------------------------------------------


def test_the_steps_keep_a_record_that_only_the_series_has(judge):
    add_night(1)
    before = read_bytes("log")
    change(FIRST, 3)
    change(ACTIVE, 25)
    status, _, document = judge(f"{CONFIGURED} --fill-from old")
    here = os.getcwd()
    options = f"--config {here}/broker.json --log-dir {here}/log --from {here}/old"
    assert (status, list_commands(document)[1]) == (4, f"cursus repair {options} --execute")
    follow(document)
    assert read_bytes("log") == before
    assert judge()[:2] == (0, [name_night(1)])


@pytest.mark.parametrize(
    ("words", "variables", "is_used"),
    [
        (CONFIGURED, {}, True),
        ("link/log --config broker.json", {}, True),
        ("log", {"CONFIG_PATH": "broker.json"}, True),
        ("log", {"LOG_DIR": "link/log", "BACKUP_SERIES_DIR": "series"}, True),
        ("other --config broker.json", {"LOG_DIR": "other"}, True),
        ("log", {}, False),
        (f"{CONFIGURED} --no-backups", {}, False),
        ("other --config broker.json", {}, False),
        ("other", {"CONFIG_PATH": "broker.json"}, False),
        ("log", {"CONFIG_PATH": "missing.json"}, False),
    ],
)
def test_the_series_is_used_only_for_its_own_directory(
    judge, monkeypatch, words, variables, is_used
):
    add_night(1)
    os.symlink(".", "link")
    copy("log", "other")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert judge(words)[:2] == (0, [name_night(1)] if is_used else [])


def test_the_configuration_alone_names_the_directory_and_the_copies(judge, inspect):
    here = os.getcwd()
    settings = {"log_dir": f"{here}/log", "backup_series_dir": "series"}
    Path("broker.json").write_text(json.dumps(settings))
    add_night(1)
    change(FIRST, 3)
    for option, remedy in (("", "in_place"), (" --no-backups", "rebuild")):
        document = judge(f"--config broker.json{option}")[2]
        command = f"cursus repair --config {here}/broker.json{option} --execute"
        assert (document["remedy"], list_commands(document)[1]) == (remedy, command)
    Path("broker.json").write_text("{}")
    assert [inspect(it)[0] for it in ("verdict", "verdict --config broker.json")] == [2, 2]


@pytest.mark.parametrize(("option", "status"), [("", 0), ("--no-backups", 3)])
def test_a_salvage_uses_the_series_and_says_so(inspect, option, status):
    add_night(1)
    change(FIRST, 3)
    found, _, notes = inspect(f"salvage {CONFIGURED} -o saved {option}")
    assert (found, "using the copies in series: 2020-01-01T030000Z" in notes) == (
        status,
        not option,
    )


@pytest.mark.parametrize("option", ["", "--no-backups"])
def test_a_clean_bootstrap_saves_what_only_the_series_has(inspect, option):
    add_night(1)
    change(FIRST, 3)
    _, output, _ = inspect(f"bootstrap-plan {CONFIGURED} --json {option}")
    follow({"way_out": json.loads(output)["route"][1:2]})
    saved = b"".join(it.read_bytes() for it in Path().glob("log-saved/*.jsonl"))
    assert sum(make_value(it) in saved for it in range(30)) == (29 if option else 30)


def test_other_backups_are_read_only_for_what_the_first_ones_lack(judge):
    add_night(1, source="old")
    good = add_night(2, source="old")
    add_night(3, "unchecked")
    assert judge()[:2] == (0, [good])
    change(FIRST, 3)
    suspect = add_night(4, "suspect")
    assert judge()[:2] == (4, [good])
    change(ACTIVE, 25)
    last = add_night(5, "suspect")
    _, compared, document = judge()
    assert compared == [good, last, suspect]
    follow(document)
    assert count_orders(range(30)) == 30


def test_a_lost_segment_that_the_good_backup_has_needs_no_other(judge):
    good = add_night(1)
    for path in SECOND.parent.glob(f"{SECOND.stem}.*"):
        path.unlink()
    add_night(2, "suspect")
    assert judge()[:2] == (4, [good])


def test_a_whole_live_copy_spares_the_suspect_backups(judge):
    good = add_night(1, source="old")
    add_live_copy()
    shutil.rmtree("log/orders")
    copy("fresh", name_night(2, "suspect"))
    assert judge()[:2] == (5, [LIVE, good])


def test_an_earlier_backup_stands_in_for_a_changed_one(judge):
    _, earlier, last = (add_night(day) for day in (1, 2, 3))
    Path(last, "orders", FIRST.name).unlink()
    assert judge()[1] == [last, earlier]


def test_a_backup_that_a_nightly_run_deletes_meanwhile_is_no_loss(judge, monkeypatch):
    first, open_backup = add_night(1), choice.open_backup

    def open_during_run(path):
        if os.path.exists(first):
            shutil.rmtree(first)
            add_night(2)
        return open_backup(path)

    monkeypatch.setattr(choice, "open_backup", open_during_run)
    assert judge()[:2] == (0, [name_night(2)])


def test_a_series_without_backups_is_named_and_an_unreadable_one_refused(inspect):
    status, _, notes = inspect(f"verdict {CONFIGURED}")
    assert (status, "series has no nightly backup, so nothing is compared" in notes) == (0, True)
    add_night(1)
    os.symlink("unmounted", "series/live")
    assert "the live copy series/live is not used" in inspect(f"verdict {CONFIGURED}")[2]
    shutil.rmtree("series")
    status, _, notes = inspect(f"verdict {CONFIGURED}")
    assert (status, "series is no directory, so nothing is compared" in notes) == (0, True)
    os.symlink("series", "series")  # even root cannot read a loop
    status, output, notes = inspect(f"verdict {CONFIGURED}")
    assert (status, output, "the backups cannot be used" in notes) == (1, "", True)


# -- deliberate changes --------------------------------------------------------------------


def test_an_undone_copy_with_two_names_has_one_note(inspect):
    older = add_night(1, source="old")
    add_live_copy()
    os.rename("series/live", "live")
    os.symlink("../live", "series/live")
    assert replace_with(older)[0] == 0
    notes = inspect(f"verdict {CONFIGURED} --fill-from live")[2]
    said = repair("--log-dir log --config broker.json --from live")[1]
    assert [it.count("leaving out 1 copy") for it in (notes, said)] == [1, 1]


def test_a_loss_without_configured_copies_names_the_setting(inspect):
    change(ACTIVE, 25)
    assert "backup_series_dir" in inspect("verdict log")[1]
    assert "backup_series_dir" in repair("--log-dir log")[1]
    assert "backup_series_dir" not in repair("--log-dir log --config broker.json")[1]


@pytest.mark.parametrize(("is_recorded", "doubt"), [(True, ""), (False, "probably ")])
def test_a_recorded_deletion_changes_only_the_words(inspect, is_recorded, doubt):
    with open_storage() as storage:
        storage.delete_topic("orders")
        storage.create_topic("orders", {"partitions": 1})
    if not is_recorded:
        os.remove("log/restores+history.jsonl")
    status, output, _ = inspect("verdict log --fill-from fresh")
    assert status == 0
    assert f'"orders", {doubt}from before a deletion of the topic' in " ".join(output.split())


def test_a_deliberate_restore_of_an_older_backup_is_clean(judge):
    older, _ = add_night(1, source="old"), add_night(2)
    add_live_copy()
    assert replace_with(older)[0] == 0
    assert judge()[:2] == (0, [older])
    assert judge("log --fill-from series/live")[:2] == (0, [])
    (offer,) = judge("log --fill-from fresh")[2]["offers"]
    assert ("has undone" in offer["text"], "--execute" in offer["command"]) == (True, False)
    newer = add_night(3)
    assert judge()[:2] == (0, [newer])


def test_a_lost_first_segment_gets_its_action_before_the_other_explanation(judge):
    add_night(1)
    for path in FIRST.parent.glob(f"{FIRST.stem}.*"):
        path.unlink()
    text = judge()[2]["way_out"][1]["text"]
    assert (text.startswith("Repair the directory"), "Downgrade" in text) == (True, True)


@pytest.mark.parametrize("offset", [0, 5])
def test_the_default_group_misses_records_only_if_it_is_used(judge, inspect, offset):
    with open_storage() as storage:
        storage.register_group("default-group", "orders", 1)
        storage.commit_offsets("default-group", "orders", {0: offset})
        storage.alter_topic("orders", {"retention_bytes": 1})
        storage.partition("orders", 0).apply_retention()
    inspect("build log -o log.db")
    for text in (judge()[2]["offers"][0]["text"], inspect("query log.db never_received")[1]):
        assert ("billing" in text, "default-group" in text) == (True, bool(offset))


@pytest.mark.parametrize("has_group", [False, True])
@pytest.mark.parametrize("action", ["delete", "truncate", "recreate"])
def test_removing_the_only_topic_is_no_loss(judge, action, has_group):
    fill_anew(has_group=has_group)
    add_night(1)
    with open_storage() as storage:
        if action == "truncate":
            storage.truncate_topic("orders", 1)
        else:
            storage.delete_topic("orders")
        if action == "recreate":
            storage.create_topic("orders", {"partitions": 1})
            send(storage, [77])
    status, _, document = judge()
    assert (status, document["way_out"]) == (0, [])


# -- a lost volume -------------------------------------------------------------------------


def fill_anew(*, has_group):
    if not has_group:
        shutil.rmtree("log")
        with open_storage() as storage:
            storage.create_topic("orders", {"partitions": 1})
            send(storage, range(30))


@pytest.mark.parametrize("has_group", [False, True])
@pytest.mark.parametrize("state", ["missing", "empty", "started", "written"])
def test_the_steps_bring_a_lost_volume_back(judge, inspect, state, has_group):
    fill_anew(has_group=has_group)
    add_night(1)
    shutil.rmtree("log")
    if state != "missing":
        os.mkdir("log")
    if state in {"started", "written"}:
        with open_storage() as storage:
            if state == "written":
                storage.create_topic("orders", {"partitions": 1})
                send(storage, [77])
    if state == "written":
        add_night(2, "suspect")
        assert inspect(f"salvage {CONFIGURED} -o saved")[0] == 3
    for _ in range(2 if state == "missing" else 1):
        status, _, document = judge()
        assert status == 4
        follow(document)
    assert (count_orders(range(30)), judge()[0]) == (30, 0)
    assert "--new-series" in document["way_out"][-1]["text"]
    if state == "written":
        saved = (it.read_bytes() for it in Path().glob("*new-records/*.jsonl"))
        assert make_value(77) in b"".join(saved)


def test_retention_on_the_wrong_volume_does_not_hide_the_loss(judge):
    fill_anew(has_group=False)
    add_night(1)
    shutil.rmtree("log")
    with open_storage() as storage:
        storage.create_topic("orders", {"partitions": 1, "retention_bytes": 1})
        send(storage, [77])
        storage.partition("orders", 0).roll()
        send(storage, [78])
        storage.partition("orders", 0).apply_retention()
    assert not FIRST.exists()
    assert judge()[0] == 4


def test_a_nightly_run_fails_on_the_wrong_volume_without_any_group(judge):
    fill_anew(has_group=False)
    first = add_night(1)
    shutil.rmtree("log")
    with open_storage() as storage:
        storage.create_topic("orders", {"partitions": 1})
        send(storage, [77])
    words = ["backup", "--log-dir=log", "--series=series", "--keep=1"]
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code, result.output
    assert "empty volume" in " ".join(result.output.split())
    assert (count_orders(range(30), first), judge()[0]) == (30, 4)


def test_a_lost_volume_gets_the_records_of_a_suspect_backup_too(judge):
    add_night(1, source="old")
    change(FIRST, 3)
    add_night(2, "suspect")
    shutil.rmtree("log")
    os.mkdir("log")
    follow(judge()[2])
    follow(judge()[2])
    assert (count_orders(range(30)), judge()[0]) == (30, 0)


def test_a_new_broker_and_a_mistyped_path_are_no_loss(inspect):
    shutil.rmtree("log")
    assert inspect(f"verdict {CONFIGURED}")[0] == 1
    os.mkdir("log")
    assert inspect(f"verdict {CONFIGURED}")[0] == 0
    status, _, error = inspect("verdict gone --fill-from fresh")
    assert (status, "create it for the broker's account" in error) == (1, True)


# -- each kind of path ---------------------------------------------------------------------


@pytest.mark.parametrize("path", ["series", "series/live", "series/live/current", LIVE, "folder"])
def test_each_option_takes_each_kind_of_copy(judge, inspect, path):
    add_night(1, source="old")
    add_live_copy()
    os.mkdir("folder")
    os.rename("fresh", "folder/monday")
    change(ACTIVE, 25)
    assert any(
        f"--from {os.getcwd()}" in it for it in list_commands(judge(f"log --fill-from {path}")[2])
    )
    assert repair(f"--log-dir log --from {path}")[0] == 0
    assert inspect(f"build log -o log.db --history {path}")[0] == 0
    status, text = replace_with(path)
    assert (status, count_orders(range(30))) == (0, 30)
    assert ("note: using" in text) == (path != LIVE)


def test_a_restore_refuses_to_guess():
    good, suspect = add_night(1, source="old"), add_night(2, "suspect")
    os.mkdir("folder")
    for name in ("old", "fresh"):
        os.rename(name, f"folder/{name}")
    before = read_bytes("log")
    for path, names in (("series", (good, suspect)), ("folder", ("folder/old", "folder/fresh"))):
        status, text = replace_with(path)
        assert (status, all(it in text for it in names)) == (1, True)
    assert read_bytes("log") == before


@pytest.mark.slow
def test_a_broker_serves_the_live_copy_after_a_start_on_an_empty_volume(site):
    series = site.work / "series"
    (series / "live").mkdir(parents=True)
    site.configure(backup_series_dir=str(series))
    site.send("first", ["a", "b"])
    site.commit("readers", "first", 1)
    back_up(str(site.logs), str(site.work / name_night(1)))
    site.send("first", ["c"])
    site.run("systemctl start cursus")
    site.run("cursus backup --log-dir logs --update series/live && systemctl stop cursus")
    shutil.rmtree(site.logs)
    site.run("systemctl start cursus")
    site.take(json.loads(site.run("inspect-db verdict logs --config cursus.json --json", (4,))))
    assert site.read("first", "readers") == ["b", "c"]
    site.run("inspect-db verdict logs --config cursus.json")
