"""What a salvage concludes about the transactions of a log that has lost its first records."""

from msgspec.structs import replace
from support.tellers import run_teller

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.metadata import journal, manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment.control_record import commit_marker
from cursus.replay import startup
from inspect_db.salvage import DirectorySalvage, salvage_with_report
from inspect_db.salvage.commits.lost_ranges import OPEN_END

NOW = timestamps.from_unix_ns(1_790_000_000 * 10**9)
PLAIN = Record(payload=b"plain")


def commit(name, topic, partition):
    """One record and its marker."""
    fields = {"producer_id": name.encode(), "transactional_id": name.encode(), "sequence": 1}
    record = Record(payload=b"x", transaction_state=b"open", **fields)
    return [record, commit_marker(name, 0, topic, partition)]


def write_logs(tmp_path, logs, journal_bytes):
    """The first two records of ``orders/0`` are zeros."""
    for (topic, partition), records in logs.items():
        place = {"topic": topic.encode(), "partition": partition}
        frames = [encode_frame(replace(it, offset=n, **place)) for n, it in enumerate(records)]
        if (topic, partition) == ("orders", 0):
            frames[:2] = [bytes(len(it)) for it in frames[:2]]
        (tmp_path / "logs" / topic).mkdir(parents=True, exist_ok=True)
        (tmp_path / "logs" / topic / layout.segment_log(partition, 0)).write_bytes(b"".join(frames))
    counts = {topic: partition + 1 for topic, partition in sorted(logs)}
    definitions = [manifest.TopicDefinition(name, 1, 1, count, 1) for name, count in counts.items()]
    (tmp_path / "logs" / layout.MANIFEST).write_bytes(manifest.encode(definitions))
    (tmp_path / "logs" / layout.JOURNAL).write_bytes(journal_bytes)


def salvage(tmp_path, logs, journal_bytes=b""):
    write_logs(tmp_path, logs, journal_bytes)
    return salvage_with_report(str(tmp_path / "logs"), str(tmp_path / "saved"))


def test_only_the_transactions_of_the_same_topic_are_suspected(tmp_path):
    logs = {
        ("orders", 0): [*commit("near", "orders", 0), PLAIN],
        ("orders", 1): commit("near", "orders", 1),
        ("mails", 0): commit("far", "mails", 0),
    }
    named = salvage(tmp_path, logs).incomplete_transactions
    assert {it.transactional_id for it in named} == {"near", None}


def encode_commit(name, at=NOW):
    """The journal's frame of ``commit(name, "orders", 0)``."""
    message = journal.Message(producer_id=name, sequence=1, payload="x", transactional_id=name)
    staged = [journal.StagedRecord("orders", 0, message)]
    times = {"created_at": at, "updated_at": at}
    return journal.encode_frame(
        journal.Transaction(
            id=name, producer=name, revision=1, state="committed", messages=staged, **times
        )
    )


def test_the_journal_alone_shows_that_a_loss_may_have_hit_transactions(tmp_path):
    logs = {("orders", 0): [*commit("pay", "orders", 0), PLAIN]}
    result = salvage(tmp_path, logs, encode_commit("pay"))
    assert {it.certainty for it in result.incomplete_transactions} == {"unknown"}


def test_a_lost_commit_without_a_later_one_shows_no_reused_offset(tmp_path):
    log = [PLAIN, PLAIN, *commit("pay", "orders", 0)]
    write_logs(
        tmp_path, {("orders", 0): log}, encode_commit("pay") + encode_commit("last", NOW + 9)
    )
    with LogDirectory.at(str(tmp_path / "logs")) as evidence:
        history = DirectorySalvage(evidence, startup.plan(evidence, as_of=NOW)).commit_history
        parts = history.examine().list_missing_parts(("orders", 0))
        assert [(part.start, part.stop) for part in parts] == [(4, OPEN_END)]
        assert history.find_reused_offset(("orders", 0)) is None


def test_a_commit_that_may_have_expired_is_not_certainly_incomplete(tmp_path):
    logs = tmp_path / "bank"
    with run_teller(logs) as teller:
        debits = teller.storage.partition("debits", 0)
        teller.transfer([0])
        for value in "ab":
            debits.roll()
            teller.publish("debits", [value] * 4)
        debits.roll()
        teller.transfer([1])
    # Without the start record, nothing shows why the first segment is gone.
    unknown = (layout.segment_log(0, 0), layout.segment_index(0, 0), layout.start_file_name(0))
    lost = layout.segment_log(0, 6)
    for name in (*unknown, lost):
        (logs / "debits" / name).unlink()
    report = salvage_with_report(str(logs), str(tmp_path / "saved"))
    assert [it.certainty for it in report.incomplete_transactions if it.epoch == 0] == ["possible"]
