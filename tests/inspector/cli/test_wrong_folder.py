"""No command gives an answer about a folder that is not a log directory."""

import shutil

import pytest
from support.database_help import log_dir

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.evidence import detect
from inspect_db.cli.program import run

MESSAGE_BY_FOLDER = {
    "host/var/lib": "it contains one. The log directory is {}/host/var/lib/cursus",
    "host": "it contains one. The log directory is {}/host/var/lib/cursus",
    "host/var/lib/cursus/visits/partition_0": "inside one. The log directory is {}/host/var/lib",
    "bare": "The log directory is {}/bare/logs",
    "": "several. Name one of these: {0}/bare/logs, {0}/host/var/lib/cursus",
    "ticket": "JSON reports or other JSON files (other.json)",
    "download": "logs.tar.gz. Name the archive itself",
    "photos": "it contains 2026, and no log directory was found below it",
}


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    root = tmp_path_factory.mktemp("folders")
    logs = shutil.copytree(log_dir("small-healthy"), root / "host/var/lib/cursus")
    shutil.copytree(logs / "visits", root / "bare/logs/visits")
    (logs / "visits/partition_0").mkdir(exist_ok=True)
    for name in ("ticket/other.json", "download/logs.tar.gz", "photos/2026/partition_a.log"):
        (root / name).parent.mkdir(parents=True)
        (root / name).write_text("{}")
    assert run(["build", str(logs), "-o", str(root / "logs.db")]) == 0
    return root


@pytest.mark.slow
@pytest.mark.parametrize("name", MESSAGE_BY_FOLDER)
def test_every_command_says_what_the_folder_is(tree, tmp_path, capsys, name):
    folder, out = str(tree / name), str(tmp_path / "out")
    commands = [(run, [word, folder]) for word in ("verdict", "findings", "inventory")]
    commands += [(run, [word, folder, "-o", out]) for word in ("build", "salvage", "watch")]
    commands += [
        (run, ["bootstrap-plan", folder, "--expect", out]),
        (run, ["fixture", "new", folder, "case", "--into", out]),
        (run, ["query", str(tree / "logs.db"), "damage", "--evidence", folder]),
    ]
    commands += [
        (storage.main, [*words, "--log-dir", folder])
        for words in storage.COMMANDS
        if words != ("orphan", "archive")
    ]
    for main, words in commands:
        assert main(words) == 1, words
        assert MESSAGE_BY_FOLDER[name].format(tree) in capsys.readouterr().err, words
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("host/var/lib/cursus/visits", "one topic. The log directory is {}/host/var/lib/cursus"),
        ("bare/logs/visits", "the directory of one topic. Name the directory that contains"),
    ],
)
def test_a_topic_folder_gets_no_verdict_and_no_plan(tree, tmp_path, capsys, name, message):
    folder, out = str(tree / name), str(tmp_path / "out")
    for main, words in [
        (run, ["verdict", folder]),
        (run, ["watch", folder, "-o", out]),
        (run, ["bootstrap-plan", folder, "--expect", out]),
        (run, ["fixture", "new", folder, "case", "--into", out]),
        (storage.main, ["manifest", "inspect", "--log-dir", folder]),
    ]:
        assert main(words) == 1, words
        assert message.format(tree) in capsys.readouterr().err, words
    assert not list(tmp_path.iterdir())


def test_a_new_volume_starts_clean(tmp_path, capsys):
    (tmp_path / "lost+found").mkdir()
    for name in ("lost+found/#12", ".DS_Store", layout.LOG_DIR_LOCK):
        (tmp_path / name).touch()
        assert run(["verdict", str(tmp_path)]) == 0
        assert capsys.readouterr().out.startswith("STARTS CLEAN (EMPTY)")


def test_a_log_directory_without_a_manifest_is_still_judged(tree, capsys):
    assert run(["verdict", str(tree / "bare/logs")]) == 5
    assert "manifest_missing_with_persisted_topics" in capsys.readouterr().out


def test_an_earlier_database_of_a_wrong_folder_has_no_verdict(tree, tmp_path, capsys, monkeypatch):
    database = str(tmp_path / "old.db")
    monkeypatch.setattr(detect, "recognise", lambda path: detect.Folder(path, "log_directory"))
    assert run(["build", str(tree / "host"), "-o", database]) == 0
    assert run(["verdict", database]) == 1
    assert MESSAGE_BY_FOLDER["host"].format(tree) in capsys.readouterr().err


def test_the_search_of_an_endless_tree_ends():
    detected = detect.recognise_tree("/tree", lambda _: {"a": True, "b": True})
    assert "in the first 5,000 directories" in detected.wrong_path_message


@pytest.mark.parametrize("place", ["lost+found/#12", ".snapshot/daily"])
def test_an_empty_volume_points_to_the_data_in_its_litter(tmp_path, capsys, place):
    shutil.copytree(log_dir("small-healthy"), tmp_path / place)
    assert run(["verdict", str(tmp_path)]) == 1
    assert f"The log directory is {tmp_path / place}" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("manifest", [True, False])
@pytest.mark.parametrize("place", ["cursus", "var/lib/cursus", "lost+found/#12", ".snapshot/daily"])
def test_a_start_on_the_parent_does_not_hide_the_log_directory(tmp_path, capsys, place, manifest):
    shutil.copytree(log_dir("small-healthy"), tmp_path / place)
    if not manifest:
        (tmp_path / place / layout.MANIFEST).unlink()
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None
    assert run(["verdict", str(tmp_path)]) == 4
    message = " ".join(capsys.readouterr().out.split())
    assert message.startswith("STARTS, BUT DATA MAY BE MISSING")
    assert f"{place}/ is a log directory" in message


def test_snapshots_beside_topics_are_no_warning(tmp_path, capsys):
    logs = shutil.copytree(log_dir("small-healthy"), tmp_path / "logs")
    shutil.copytree(log_dir("small-healthy"), logs / ".snapshot/daily")
    assert run(["verdict", str(logs)]) == 0
    assert capsys.readouterr().out.startswith("STARTS CLEAN")
