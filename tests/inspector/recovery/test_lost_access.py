"""No result exposes a topic without naming it."""

import json
import shutil

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.replace import replace as replace_command
from cursus.formats.metadata.access_risks import Risk
from cursus.formats.record import Record
from inspect_db import bootstrap
from inspect_db.check.assessment import Step
from inspect_db.cli.program import run
from inspect_db.recovery.result import Missing, RecoveryReport
from inspect_db.recovery.summary import format_screen
from inspect_db.salvage import salvage_with_report

DOOR = {"auth_policy": "acl", "read_acl": ["hr"], "write_acl": ["hr"]}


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
def test_a_flipped_bit_leaves_the_topic_protected_and_in_doubt(logs, version, old, new):
    edit(logs, old, new)
    path = logs / layout.MANIFEST
    path.write_bytes(path.read_bytes().replace(b'"version": 3', b'"version": ' + version))
    plan = bootstrap.plan(str(logs))
    (topic,) = plan.expectations.topics
    assert (topic.auth_policy, topic.read_acl, kinds(plan)) == (
        "acl",
        ("hr",),
        ["unknown_settings"],
    )
    assert any("pay" in doubt for doubt in plan.doubts)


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
    assert kinds(bootstrap.plan(str(logs))) == ["unknown_settings", "lost_compaction"]
    run(["recover", str(logs), "-o", str(tmp_path / "new")])
    words = ["--log-dir", logs, "--with", tmp_path / "new", "--archive", tmp_path / "archive"]
    for text in (capsys.readouterr().out, replace(*words)):
        assert text.splitlines()[:2] == [
            'OPEN TO EVERYONE: "pay", whose settings are unknown.',
            'COMPACTION IS LOST: retention will delete live keys of "pay", which the old broker '
            "compacts.",
        ]


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["manifest", "entry"])
def test_replace_warns_of_lost_settings_although_the_report_is_gone(logs, tmp_path, loss):
    backup = shutil.copytree(logs, tmp_path / "backup")
    if loss == "manifest":
        (logs / layout.MANIFEST).unlink()
    else:
        shutil.rmtree(logs / layout.INTERNAL_TOPIC)
        (logs / layout.MANIFEST).write_text('{"version": 3, "topics": []}')
    run(["recover", str(logs), "-o", str(tmp_path / "new")])
    moved = (tmp_path / "new").rename(tmp_path / "moved")
    (empty := tmp_path / "new volume").mkdir()
    for log_dir in (logs, empty):
        words = ["--log-dir", log_dir, "--archive", tmp_path / "archive", "--with"]
        assert replace(*words, moved).splitlines()[0] == (
            f'OPEN TO EVERYONE: "pay", as {moved} says. Nothing shows the earlier settings.'
        )
        assert replace(*words, backup).startswith("The command will move")
    alter(backup, auth_policy="open")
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
