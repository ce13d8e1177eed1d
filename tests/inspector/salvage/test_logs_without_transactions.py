"""What a salvage concludes about a log that has lost every record of its transactions."""

from msgspec.structs import replace

from cursus import layout
from cursus.formats import timestamps
from cursus.formats.metadata import journal, manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment.control_record import commit_marker
from inspect_db.salvage import salvage_with_report

NOW = timestamps.from_unix_ns(1_790_000_000 * 10**9)
PLAIN = Record(payload=b"plain")


def commit(name, topic, partition):
    """One record and its marker."""
    fields = {"producer_id": name.encode(), "transactional_id": name.encode(), "sequence": 1}
    record = Record(payload=b"x", transaction_state=b"open", **fields)
    return [record, commit_marker(name, 0, topic, partition)]


def salvage(tmp_path, logs, journal_bytes=b""):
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
    return salvage_with_report(str(tmp_path / "logs"), str(tmp_path / "saved"))


def test_only_the_transactions_of_the_same_topic_are_suspected(tmp_path):
    logs = {
        ("orders", 0): [*commit("near", "orders", 0), PLAIN],
        ("orders", 1): commit("near", "orders", 1),
        ("mails", 0): commit("far", "mails", 0),
    }
    named = salvage(tmp_path, logs).incomplete_transactions
    assert {it.transactional_id for it in named} == {"near", None}


def test_the_journal_alone_shows_that_a_loss_may_have_hit_transactions(tmp_path):
    message = journal.Message(
        producer_id="pay", sequence=1, payload="x", transactional_id="pay", transaction_state="open"
    )
    state = journal.Transaction(
        id="pay",
        producer="pay",
        revision=1,
        state="committed",
        messages=[journal.StagedRecord("orders", 0, message)],
        created_at=NOW,
        updated_at=NOW,
    )
    logs = {("orders", 0): [*commit("pay", "orders", 0), PLAIN]}
    result = salvage(tmp_path, logs, journal.encode_frame(state))
    assert {it.certainty for it in result.incomplete_transactions} == {"unknown"}
