"""What ``recover`` prints and saves when it keeps the offsets, and that a preview agrees."""

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from server.running import RunningBroker
from support.directory_entries import entries
from support.rides import copy

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.client import sync
from cursus.formats.record import Record
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.cli.program import run
from inspect_db.failure import Failure
from inspect_db.recovery import translation_path
from inspect_db.recovery.rebuild.store import Rebuild
from inspect_db.recovery.request import RecoveryRequest
from inspect_db.recovery.run import preview, recover
from inspect_db.recovery.summary import format_advice, format_losses

ORDERS, CARTS = (Path("logs", topic, layout.segment_log(0, 0)) for topic in ("orders", "carts"))
EVENTS = [(b"x", 1), (b"y", 1), (b"x", 2), (b"x", 3), (b"y", 2), (b"x", 4)]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    log_dir = tmp_path_factory.mktemp("old") / "logs"
    with BlockingRuntime.start(str(log_dir)) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 1})
        storage.publish("orders", 0, [Record(payload=b"order-%02d" % n) for n in range(20)])
        storage.register_group("mail", "orders", 1)
        storage.commit_offsets("mail", "orders", {0: 15})
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for key, version in EVENTS:
            payload = b"event-%b%d" % (key, version)
            storage.append_event(
                "carts", 0, Record(key=key, payload=payload, aggregate_version=version)
            )
        storage.aggregates("carts", 0).save_snapshot(b"y", 2, b"state of y")
        storage.aggregates("carts", 0).save_snapshot(b"x", 4, b"state of x")
    return log_dir


@pytest.fixture(autouse=True)
def logs(original, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(translation_path, "PrivateBroker")
    copy(original, tmp_path / "logs")


def zero(path, first, last, count):
    """Zero whole records of a log with ``count`` records of one size."""
    size = path.stat().st_size // count
    with path.open("r+b") as file:
        file.seek(first * size)
        file.write(bytes((last + 1 - first) * size))


def make_request(*copies, **options):
    paths = RecoveryPaths(os.path.abspath("new"))
    return RecoveryRequest(os.path.abspath("logs"), paths, tuple(map(str, copies)), **options)


def preview_and_recover(*copies):
    """Return the report, after checking that a preview writes nothing and has the same losses."""
    before = entries(Path())
    foreseen = preview(make_request(*copies)).missing
    assert entries(Path()) == before
    report = recover(make_request(*copies))
    assert (report.missing, report.keeps_offsets) == (foreseen, True)
    return report


def list_salvage():
    return sorted(
        map(str, (it.relative_to("new-salvage") for it in Path().glob("new-salvage/**/*.*")))
    )


def cursus(*words, broker=None):
    address = [f"--broker=127.0.0.1:{broker.port}"] if broker else []
    return CliRunner().invoke(main, [*words, *address])


def test_the_screen_has_the_exact_loss_and_three_steps(tmp_path, capsys):
    zero(ORDERS, 10, 12, 20)
    assert run(["recover", "logs", "-o", "new"]) == 3
    assert capsys.readouterr().out.replace(f"{tmp_path}/", "") == (
        "RECOVERED, BUT SOMETHING IS MISSING: new\n"
        "Recovered 23 application records, 2 snapshots, 2 topics and 1 group.\n"
        "Every record keeps its offset.\n"
        "The records at 3 offsets are lost.\n"
        "  orders partition 0, offsets 10 to 12, because the stored bytes were damaged\n"
        "Report: new-report.json. Records that were left out: new-salvage.\n"
        "1. Stop the broker, for example:\n"
        "   systemctl stop cursus\n"
        "2. Install the recovered directory, and archive the old one.\n"
        "   cursus replace --log-dir logs --with new --archive new-archive --execute\n"
        "3. Start the broker, for example:\n"
        "   systemctl start cursus\n"
    )
    assert json.loads(Path("new-report.json").read_bytes())["keeps_offsets"] is True
    assert list_salvage() == ["positions.json", "salvage.json"]


def test_a_script_for_new_offsets_still_works_and_a_replay_is_refused(capsys):
    zero(ORDERS, 10, 12, 20)
    assert run(["recover", "logs", "-o", "new", "--no-commit-offsets"]) == 1
    assert "give its consumers a new group name" in capsys.readouterr().err
    assert os.listdir() == ["logs"]
    assert run(["recover", "logs", "-o", "new", "--commit-offsets", "--allow-missing"]) == 0
    assert (
        cursus("replace", "--log-dir=logs", "--with=new", "--archive=old", "--execute").exit_code
        == 0
    )
    with RunningBroker(Path("logs")) as broker:
        words = ("offset", "reset", "--from", "new-salvage/positions.json", "--execute")
        assert cursus(*words, broker=broker).exit_code == 0
        unread = cursus("consume", "orders", "--group=mail", "--until=end", broker=broker)
        assert unread.stdout.split() == [f"order-{n}" for n in range(15, 20)]
        refused = cursus("restore", "new-salvage", "--edited", broker=broker)
        assert (refused.exit_code, "run `inspect-db salvage" in refused.output) == (1, True)


def test_held_back_events_can_be_sent_again_after_a_placeholder():
    zero(CARTS, 2, 2, len(EVENTS))
    report = preview_and_recover()
    assert list(format_losses(report.missing)) == [
        "The record at 1 offset is lost.",
        "  carts partition 0, offset 2, because the stored bytes were damaged",
        "2 events after a lost one are held back, and saved in held-back/.",
        '  carts partition 0: 2 events of "x", because version 2 is missing',
        "  carts partition 0, offset 3",
        "  carts partition 0, offset 5",
    ]
    assert '"Keep the events after a lost one"' in " ".join(format_advice(report))
    assert list_salvage() == [
        "held-back-snapshots/carts-0.jsonl",
        "held-back/carts-0.jsonl",
        "positions.json",
        "salvage.json",
    ]
    with RunningBroker(Path("new")) as broker:
        again = ("produce", "--jsonl", "-f", "new-salvage/held-back/carts-0.jsonl")
        assert cursus(*again, broker=broker).exit_code == 1, "the placeholder must come first"
        placeholder = ("aggregate", "append", "carts", "x", "{}", "--version=2", "--type=Lost")
        assert cursus(*placeholder, broker=broker).exit_code == 0
        assert cursus(*again, broker=broker).exit_code == 0
        with sync.Client(f"127.0.0.1:{broker.port}") as client:
            events = sync.EventStore(client, "carts").read("x").events
    assert [it.value for it in events] == [b"event-x1", b"{}", b"event-x3", b"event-x4"]


def test_an_unknown_end_is_listed_with_its_jump():
    for path in Path("logs/orders").iterdir():
        path.unlink()
    missing = {it.kind: it for it in preview_and_recover().missing}
    (jump,) = missing["unknown_end"].details
    assert jump.startswith("orders partition 0, from offset ")
    assert jump.endswith(" on; the log continues at 20000000")


def test_a_group_with_an_earlier_commit_is_listed_with_what_it_repeats(original):
    with BlockingRuntime.start("logs") as runtime:
        runtime.storage.commit_offsets("mail", "orders", {0: 18})
    shutil.rmtree(Path("logs", layout.INTERNAL_TOPIC))
    missing = {it.kind: it for it in preview_and_recover(original).missing}
    assert missing.keys() == {"positions", "groups"}
    (group,) = missing["positions"].details
    assert group.startswith('"mail" continues from an earlier commit, and may get up to 5 records')


def test_a_group_that_has_nothing_to_repeat_is_not_listed(tmp_path):
    with BlockingRuntime.start("logs") as runtime:
        runtime.storage.commit_offsets("mail", "orders", {0: 20})
    backup = copy(tmp_path / "logs", tmp_path / "backup")
    shutil.rmtree(Path("logs", layout.INTERNAL_TOPIC))
    assert [it.kind for it in preview(make_request(backup)).missing] == ["groups"]


def test_a_copy_brings_back_every_record_but_cannot_show_later_changes_of_access(original):
    zero(ORDERS, 10, 12, 20)
    assert preview(make_request(original)).missing == ()
    Path("logs", layout.MANIFEST).unlink()
    (missing,) = preview_and_recover(original).missing
    assert (missing.kind, missing.details) == ("old_settings", ("carts", "orders"))


def test_what_a_crash_has_torn_is_no_loss():
    with BlockingRuntime.start("logs") as runtime:
        state = {"id": "open", "producer": "p", "state": "open", "created_at": 1, "updated_at": 1}
        runtime.storage.journal_append(state | {"revision": 1})
    snapshots = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
    paths = ORDERS, CARTS, Path("logs", layout.JOURNAL), Path("logs", snapshots)
    whole = {it: it.read_bytes() for it in paths}
    for path, data in whole.items():
        path.write_bytes(data + data[:9])
    assert preview_and_recover().missing == ()
    assert {it: Path("new", *it.parts[1:]).read_bytes() for it in whole} == whole
    assert Path("new/orders/partition_0.hwm").read_text().strip() == "20"


def test_a_preview_takes_a_running_broker_for_no_loss():
    with BlockingRuntime.start("logs"):
        assert preview(make_request()).missing == ()


def test_a_build_for_a_repair_has_no_checksum_list_and_is_reused_while_unchanged(monkeypatch):
    zero(ORDERS, 10, 12, 20)
    request, plans = make_request(is_installed_at_once=True), []
    report = recover(request, on_checked=plans.append)
    assert (report.steps, Path("new", layout.CHECKSUM_LIST).exists()) == ((), False)
    monkeypatch.delattr(Rebuild, "write")
    assert recover(request, on_checked=plans.append) == report
    assert [it.verdict for it in plans] == ["starts_clean"] * 2
    Path("new", layout.MANIFEST).touch()
    with pytest.raises(Failure, match="has changed since its recovery"):
        recover(request)


def test_a_result_that_a_broker_would_have_to_repair_is_refused(monkeypatch):
    def write_torn_tail(rebuild, log_dir, write=Rebuild.write):
        write(rebuild, log_dir)
        with (log_dir / "orders" / ORDERS.name).open("ab") as file:
            file.write(b"\0\0")

    monkeypatch.setattr(Rebuild, "write", write_torn_tail)
    with pytest.raises(Failure, match="the new directory is not valid"):
        recover(make_request())
    assert os.listdir() == ["logs"]
