"""A topic whose settings are lost is closed, and no result exposes a topic without naming it."""

import json
import re
import shlex
import shutil

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.cli.replace import replace as replace_command
from cursus.client import PermissionDenied
from cursus.client.sync import Client, Consumer
from cursus.formats.metadata.access_risks import Risk
from cursus.formats.metadata.manifest import Policy
from cursus.formats.record import Record
from cursus.testing import Broker
from inspect_db import bootstrap
from inspect_db.check.assessment import Step
from inspect_db.cli.program import run
from inspect_db.recovery.result import Missing, RecoveryReport
from inspect_db.recovery.summary import format_screen
from inspect_db.salvage import salvage_with_report

DOOR = {"auth_policy": "acl", "read_acl": ["hr"], "write_acl": ["hr"]}
CLOSED = Policy(retention_hours=876_000, retention_bytes=2**62, auth_policy="acl")


@pytest.fixture
def logs(tmp_path):
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        runtime.storage.create_topic("pay", {"partitions": 1, "cleanup_policy": "compact", **DOOR})
        runtime.storage.publish("pay", 0, [Record(key=b"k", payload=b"secret")])
        runtime.storage.register_group("mail", "pay", 1)
    return tmp_path / "logs"


def alter(logs, **settings):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("pay", settings)


def edit(logs, old, new):
    path = logs / layout.MANIFEST
    head, name, rest = path.read_bytes().partition(b'"pay"')
    assert old in rest
    path.write_bytes(head + name + rest.replace(old, new, 1))


def replace(*words):
    done = CliRunner().invoke(replace_command, [*map(str, words)], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def kinds(result):
    return [item.kind for item in result.access]


@pytest.mark.parametrize("version", [b"3", b"2"])
@pytest.mark.parametrize(
    ("old", "new"), [(b"auth_policy", b"cuth_policy"), (b'"acl"', b'"acm"')], ids=["name", "value"]
)
def test_a_flipped_bit_in_its_policy_closes_a_topic(logs, version, old, new):
    edit(logs, old, new)
    path = logs / layout.MANIFEST
    path.write_bytes(path.read_bytes().replace(b'"version": 3', b'"version": ' + version))
    plan = bootstrap.plan(str(logs))
    (topic,) = plan.expectations.topics
    assert (topic.policy, kinds(plan)) == (CLOSED, ["closed"])
    assert any("pay" in doubt for doubt in plan.doubts)


def test_a_whole_entry_of_a_damaged_manifest_is_kept_and_in_doubt(logs):
    with (logs / layout.MANIFEST).open("a") as file:
        file.write("text")
    plan = bootstrap.plan(str(logs))
    assert (plan.expectations.topics[0].read_acl, kinds(plan)) == (("hr",), ["unknown_settings"])


def call(broker, login, *words):
    options = [f"--{name}={value}" for name, value in login.items()]
    words = [*map(str, words), "--broker", broker.address, *options]
    return CliRunner().invoke(main, words, catch_exceptions=False)


def read(broker, login):
    with Client(broker.address, **login) as client, Consumer(client, "pay", until="end") as records:
        return [it.value for it in records]


@pytest.mark.slow
@pytest.mark.parametrize("has_logins", [False, True])
@pytest.mark.parametrize("path", ["rebuild", "translation", "restore"])
def test_the_printed_command_opens_a_closed_topic(logs, tmp_path, capsys, path, has_logins):
    (logs / layout.MANIFEST).write_text('{"version": 3, "topics": []}' if path == "rebuild" else "")
    users = [{"principal": "hr", "token": "secret", "permissions": ["*"]}]
    settings = {"enable_sasl": True, "sasl_users": users} if has_logins else {}
    login = {"principal": "hr", "token": "secret"} if has_logins else {}
    saved, new = tmp_path / "saved", tmp_path / "new"
    words = ["salvage", logs, "-o", saved] if path == "restore" else ["recover", logs, "-o", new]
    run([*map(str, words)])
    said = capsys.readouterr().out
    with Broker(new, **settings) as broker:
        for _ in range(2 * (path == "restore")):  # a second run must not open it
            said = call(broker, login, "restore", saved, "--execute").output
        with Client(broker.address, **login) as client:
            assert client.describe("pay").definition.policy == CLOSED
            with pytest.raises(PermissionDenied):
                read(broker, login)
            command = re.search("`cursus (topic alter .*?)`", said)[1].replace("POLICY", "compact")
            access = "--read-acl hr --write-acl hr" if has_logins else "--auth-policy open"
            command = command.replace("--read-acl READERS --write-acl WRITERS", access)
            assert call(broker, login, *shlex.split(command)).exit_code == 0
            door = ("acl", ("hr",), ("hr",)) if has_logins else ()
            assert client.describe("pay").definition.policy == Policy(
                0, 0, "compact", "hash_key", *door
            )
        assert read(broker, login) == [b"secret"]


def test_a_copy_outranks_a_damaged_entry_with_the_same_revision(logs, tmp_path):
    backup = shutil.copytree(logs, tmp_path / "backup")
    edit(logs, b"cleanup_policy", b"aleanup_policy")
    plan = bootstrap.plan(str(logs), fill_from=[str(backup)])
    assert (plan.expectations.topics[0].cleanup_policy, plan.access) == ("compact", ())


def test_a_copy_that_is_stricter_than_the_result_is_named_first(logs, tmp_path, capsys):
    backup = shutil.copytree(logs, tmp_path / "backup")
    alter(logs, auth_policy="open", cleanup_policy="delete")
    run(["salvage", str(logs), "-o", str(tmp_path / "saved"), "--fill-from", str(backup)])
    said = capsys.readouterr().err
    run(["bootstrap-plan", str(logs), "--fill-from", str(backup)])
    for text in (said, capsys.readouterr().out):
        first, second, *_ = text.splitlines()
        assert first.startswith(f'ACCESS WIDENS: "pay" will admit clients that {backup}')
        assert second.startswith('COMPACTION IS LOST: retention will delete live keys of "pay"')
    saved = json.loads((tmp_path / "saved" / "salvage.json").read_bytes())
    assert [item["kind"] for item in saved["access"]] == ["wider_access", "lost_compaction"]


@pytest.mark.slow
def test_expectations_do_not_silently_open_a_topic_that_only_a_copy_has(logs, tmp_path, capsys):
    backup = shutil.copytree(logs, tmp_path / "backup")
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("news", {"partitions": 1})
        runtime.storage.delete_topic("pay")
    (old := tmp_path / "old.json").write_text('{"topics": [{"topic": "pay", "partitions": 1}]}')
    words = ["-o", tmp_path / "new", "--fill-from", backup, "--expect", old]
    run(["recover", str(logs), *map(str, words)])
    assert capsys.readouterr().out.startswith('ACCESS WIDENS: "pay" will admit clients')


def test_a_damaged_manifest_can_deny_what_a_copy_grants(logs, tmp_path):
    alter(logs, auth_policy="open")
    backup = shutil.copytree(logs, tmp_path / "backup")
    alter(logs, **DOOR)
    edit(logs, b"partitioner", b"qartitioner")
    report = salvage_with_report(str(logs), str(tmp_path / "saved"), fill_from=[str(backup)])
    assert report.access == (Risk("pay", "wider_access", True, ("the old manifest",)),)


@pytest.mark.slow
def test_markers_show_a_lost_compaction_and_replace_repeats_the_warnings(logs, tmp_path, capsys):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.publish("pay", 0, [Record(key=b"k", payload=b"newer")] * 9)
        runtime.storage.partition("pay", 0).roll()
        runtime.storage.compact("pay", 0)
    assert bootstrap.plan(str(logs)).access == ()
    (logs / layout.MANIFEST).unlink()
    assert kinds(bootstrap.plan(str(logs))) == ["closed"]
    run(["recover", str(logs), "-o", str(tmp_path / "new")])
    words = ["--log-dir", logs, "--with", tmp_path / "new", "--archive", tmp_path / "archive"]
    for text in (capsys.readouterr().out, replace(*words)):
        line = next(it for it in text.splitlines() if it.startswith("CLOSED: "))
        assert line.endswith('Note that the old broker compacts "pay".')


def test_replace_warns_of_an_open_topic_whose_earlier_settings_are_lost(logs, tmp_path):
    backup, moved = (shutil.copytree(logs, tmp_path / it) for it in ("backup", "moved"))
    alter(moved, auth_policy="open")
    (logs / layout.MANIFEST).unlink()
    words = ["--log-dir", logs, "--archive", tmp_path / "archive", "--with"]
    assert replace(*words, moved).splitlines()[0] == (
        f'OPEN TO EVERYONE: "pay", as {moved} says. Nothing shows the earlier settings.'
    )
    assert replace(*words, backup).startswith("The command will move")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("report", "first"),
    [
        ('{"borrowed": ["they are old"]}', "CHECK WHO HAS ACCESS: they are old."),
        ('{"borrowed": [], "access": [{"topic": 1}]}', "The command will move"),
        ("[1]", "The command will move"),
    ],
)
def test_replace_takes_what_it_can_from_a_report(logs, tmp_path, report, first):
    new = shutil.copytree(logs, tmp_path / "new")
    (tmp_path / "new-report.json").write_text(report)
    assert replace("--log-dir", logs, "--with", new, "--archive", tmp_path / "a").startswith(first)


def test_the_revision_of_a_deleted_empty_topic_is_not_compared(logs, tmp_path):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("tax", {"partitions": 1, "retention_hours": 1})
        for hours in (2, 3):
            runtime.storage.alter_topic("tax", {"retention_hours": hours})
    backup = shutil.copytree(logs, tmp_path / "backup")
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.delete_topic("tax")
        runtime.storage.create_topic("tax", {"partitions": 1, **DOOR})
    plan = bootstrap.plan(str(logs), fill_from=[str(backup)])
    assert plan.expectations.policies["tax"].auth_policy == "acl"


def test_the_plan_has_the_groups_that_the_salvage_takes_from_a_copy(logs, tmp_path):
    backup = shutil.copytree(logs, tmp_path / "backup")
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    groups = bootstrap.plan(str(logs), fill_from=[str(backup)]).expectations.groups
    assert [(item.group, item.topic) for item in groups] == [("mail", "pay")]


def test_a_result_that_is_too_long_ends_with_the_access_and_the_lost_records():
    paths = dict.fromkeys(
        ("source", "new_dir", "salvage_dir", "request_digest", "checksum_list_digest"), "/new"
    )
    result = RecoveryReport(
        **paths,
        **dict.fromkeys(("positions_file", "settings_file", "rerun_command")),
        **dict.fromkeys(("topics", "groups", "open_topics", "notes"), ()),
        complete=False,
        records=1,
        missing=(Missing("lost", 7, "7 offsets could not be recovered"),),
        steps=(Step("Wait."),) * 30,
        access=(Risk("pay", "wider_access", True, ("the backup",)),),
    )
    first, *_, repeated, last = format_screen(result)
    assert first == repeated == 'ACCESS WIDENS: "pay" will admit clients that the backup denies.'
    assert last == "RECOVERED, BUT SOMETHING IS MISSING. 7 offsets could not be recovered."


@pytest.mark.parametrize(
    ("old", "new"), [(b"cleanup_policy", b"aleanup_policy"), (b"compact", b"aompact")]
)
def test_a_flipped_bit_does_not_hide_a_compaction_that_a_backup_lacks(logs, tmp_path, old, new):
    alter(logs, cleanup_policy="delete")
    backup = shutil.copytree(logs, tmp_path / "backup")
    alter(logs, cleanup_policy="compact")
    edit(logs, old, new)
    report = salvage_with_report(str(logs), str(tmp_path / "saved"), fill_from=[str(backup)])
    assert kinds(report) == ["lost_compaction"]


def test_an_entry_after_zeros_in_the_manifest_warns_of_wider_expectations(logs, tmp_path, capsys):
    path, kept = logs / layout.MANIFEST, tmp_path / "kept.json"
    path.write_bytes(bytes(60) + path.read_bytes()[60:])
    kept.write_text(json.dumps({"topics": [{"topic": "pay", "partitions": 1}]}))
    run(["recover", str(logs), "-o", str(tmp_path / "new"), "--expect", str(kept)])
    said = capsys.readouterr().out
    assert 'ACCESS WIDENS: "pay" will admit clients that the old manifest denies' in said
    assert 'COMPACTION IS LOST: retention will delete live keys of "pay"' in said
