"""A terminal gets the result of a change as a sentence, and a pipe gets a table or nothing."""

import shlex
from pathlib import Path

import pytest
from server.running import RunningBroker
from support.archives import unpack_tar

from cursus.cli import storage
from inspect_db.cli.program import run as inspect
from inspect_db.salvage import salvage


@pytest.fixture
def bills(broker, cursus):
    cursus("topic", "create", "bills", "--partitions", "1")
    cursus("produce", "bills", stdin=b"a\nb\n")
    cursus("group", "register", "mail", "bills")


@pytest.fixture
def backup(cursus, tmp_path):
    logs, path = tmp_path / "old", str(tmp_path / "a backup")
    with RunningBroker(logs) as old:
        for command in (
            "topic create bills --partitions 1",
            "produce bills",
            "group register mail bills",
            "offset reset mail --to 1 --execute",
        ):
            cursus(*command.split(), "--broker", f"127.0.0.1:{old.port}", stdin=b"a\nb\n")
    assert cursus("backup", "--log-dir", str(logs), "-o", path).status == 0
    return path


@pytest.mark.parametrize(
    ("command", "last_line"),
    [
        (
            "topic create t --partitions 1",
            "Created topic t: 1 partition, the broker's default retention.",
        ),
        (
            "topic alter bills --retention-hours 2d --auth-policy deny_write",
            "Changed topic bills: 1 partition, a retention of 48 hours, auth policy deny_write.",
        ),
        (
            "topic delete bills --yes",
            "Deleted topic bills with up to 2 records and 2 groups (default-group, mail).",
        ),
        ("topic delete bills --yes --json", "}"),
        ("group register audit bills", "Registered group audit for bills."),
        ("offset reset mail --to 2 --execute", "Committed the new offsets of mail."),
    ],
)
def test_a_terminal_gets_a_sentence(bills, cursus, monkeypatch, command, last_line):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    result = cursus(*command.split())
    assert (result.out.decode() + result.err).replace("\n  ", " ").splitlines()[-1] == last_line


def test_a_pipe_gets_no_sentence(bills, cursus):
    assert cursus("group", "register", "audit", "bills") == (0, b"", "")
    table = b"topic\tdeleted\tcleanup_pending\nbills\ttrue\tfalse\n"
    assert cursus("topic", "delete", "bills", "--yes") == (0, table, "")


def test_only_a_terminal_gets_remarks_on_misleading_values(bills, cursus, monkeypatch):
    cursus("topic", "create", "events", "--event-sourcing", "true")
    remarks = [
        ("topic describe bills", b"3 (a standalone broker keeps only 1 copy)"),
        ("topic describe bills", b"0 (the broker's log_retention_hours applies)"),
        ("topic describe events", b"0 (retention does not apply to this topic)"),
        ("group describe mail", b"Dead (idle, keeps its offsets)"),
    ]
    for command, _ in remarks:
        assert b"(" not in cursus(*command.split()).out
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    for command, remark in remarks:
        assert remark in cursus(*command.split()).out
        assert b"(" not in cursus(*command.split(), "--json").out


def test_all_errors_have_one_prefix(bills, cursus):
    commands = ("topic create", "topic create bills", "offset reset mail --to 9")
    results = [cursus(*command.split()) for command in commands]
    assert [(item.status, item.err[:7]) for item in results] == [
        (2, "error: "),
        (1, "error: "),
        (1, "error: "),
    ]


def test_the_deletion_prompt_names_groups_with_a_pattern(bills, cursus):
    cursus("group", "register", "watch", "bill*")
    assert "(possibly watch)" in cursus("topic", "delete", "bills").err


def test_validation_names_checksums_only_if_it_compared_them(
    backup, tmp_path, monkeypatch, capfdbinary
):
    def validate(status=0):
        assert storage.main(["backup", "validate", "--log-dir", backup]) == status
        return capfdbinary.readouterr().err

    assert validate() == b""
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    assert validate().startswith(b"VALID: the backup matches its checksums")
    (tmp_path / "a backup/SHA256SUMS+backup").unlink()
    assert b"`inspect-db verdict`" in validate(1)
    for path in tmp_path.glob("a backup/*/*.crc"):
        path.unlink()
    assert validate().endswith(b"It has no checksums to compare.\n")


@pytest.mark.slow
def test_the_advice_for_a_backup_restores_it(backup, broker, cursus, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, replace, _, save_topic, _ = cursus("restore", backup).err.split("`")
    (tmp_path / "LOG_DIR").mkdir()
    assert cursus(*shlex.split(replace)[1:], "--execute").status == 0
    assert (tmp_path / "LOG_DIR/bills").is_dir()

    assert inspect(shlex.split(save_topic.replace("TOPIC", "bills"))[1:]) == 0
    lines = cursus("restore", "SALVAGE_DIR", "--execute").err.splitlines()
    assert "RESTORED: the broker has 2 records and 2 groups of bills, as saved." in lines
    assert cursus("consume", "bills", "--group", "mail", "--until", "end").out == b"b\n"


@pytest.mark.slow
def test_older_storage_loses_its_groups_but_no_record(broker, cursus, tmp_path):
    unpack_tar(Path(__file__).parents[2] / "fixtures/legacy-august/log_dir.tar.xz", tmp_path)
    old, saved = str(tmp_path / "log_dir"), str(tmp_path / "saved")
    plan = cursus("replace", "--log-dir", old, "--archive", str(tmp_path / "archive")).out
    assert b'"ledger", "picking", "reports", "shelf-labels", "summer-stats".' in plan
    salvage(old, saved)
    assert "RESTORED, BUT CHECK THE CONSUMER OFFSETS" in cursus("restore", saved, "--execute").err
