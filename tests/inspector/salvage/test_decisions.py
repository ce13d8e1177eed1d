"""How a salvage decides a record from its marker and from the state in the journal."""

import pytest
from msgspec.structs import replace

from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata.journal import Transaction
from cursus.formats.record import Record
from cursus.replay.checks.transactions import replay_journal
from inspect_db.salvage.metadata.transactions import Commit, Decisions, Journal

PAY, ORDERS = (b"pay", 0), ("orders", 0)
FIRST = Record(transactional_id=b"pay", sequence=1, payload=b"first")
SECOND = Record(transactional_id=b"pay", sequence=2, payload=b"second")


@pytest.fixture
def journal(tmp_path):
    with LogDirectory.at(str(tmp_path)) as evidence:
        yield Journal(evidence, replay_journal(evidence))


def decide(journal, state, staged, marker=None):
    """The log has a record of PAY at offset 0, and then ``marker``."""
    journal.states[PAY], journal.staged[ORDERS] = state, {PAY: staged}
    return Decisions(journal, ORDERS, [(PAY, 0, b""), *([(PAY, 1, marker)] if marker else [])])


@pytest.mark.parametrize(
    ("state", "staged", "marker", "outcome"),
    [
        ("committed", [FIRST], b"commit", "committed"),
        ("committed", [FIRST], None, "committed"),
        ("committed", [FIRST], b"abort", "doubtful"),
        ("committed", [FIRST], b"garbage", "doubtful"),
        ("committed", [replace(FIRST, key=b"other")], b"commit", "doubtful"),
        ("committed", [replace(FIRST, payload=b"other")], b"commit", "doubtful"),
        ("committed", [], None, "undecided"),
        ("aborted", [], b"commit", "doubtful"),
        ("aborted", [], b"abort", "undecided"),
        ("prepare_commit", [], None, "committed"),
        ("prepare_commit", [replace(FIRST, payload=b"other")], None, "undecided"),
    ],
)
def test_the_marker_and_the_journal_classify_a_record(journal, state, staged, marker, outcome):
    assert decide(journal, state, staged, marker).classify_record(FIRST) == outcome


@pytest.mark.parametrize(
    ("is_later", "state", "count"), [(True, "open", 0), (False, "open", 1), (True, "aborted", 1)]
)
def test_an_open_transaction_of_a_later_release_is_not_possibly_committed(
    journal, is_later, state, count
):
    journal.is_later_release = is_later
    decisions = decide(journal, state, [])
    decisions.classify_record(FIRST)
    assert decisions.possibly_committed == count


@pytest.mark.parametrize(
    ("state", "staged", "marker", "appends", "lost", "unwritten"),
    [
        ("committing", [FIRST], b"commit", [], [], []),
        ("committing", [FIRST], None, [b"commit"], [], []),
        ("committing", [FIRST, SECOND], b"commit", [b"second", b"commit"], [], []),
        ("committed", [FIRST, SECOND], None, [], [SECOND], []),
        ("prepare_commit", [FIRST, SECOND], None, [], [], [SECOND]),
    ],
)
def test_the_state_explains_what_the_log_lacks(
    journal, state, staged, marker, appends, lost, unwritten
):
    decisions = decide(journal, state, staged, marker)
    decisions.classify_record(FIRST)
    assert [
        it.payload or it.transaction_marker for it in decisions.list_pending_appends(2)
    ] == appends
    assert list(decisions.list_lost_records()) == lost
    assert list(decisions.list_unwritten()) == unwritten


def test_a_record_before_one_in_the_log_cannot_be_appended(journal):
    decisions = decide(journal, "committing", [FIRST, SECOND])
    decisions.classify_record(SECOND)
    assert decisions.pop_skipped_records() == [FIRST]


def test_a_later_release_lacks_records_until_its_last_sequence(journal):
    journal.sequences["orders:0"], journal.events[ORDERS] = {PAY: 2}, {PAY: [FIRST, SECOND]}
    decisions = decide(journal, "prepare_commit", [])
    decisions.classify_record(FIRST)
    assert (decisions.lacks_records(), list(decisions.list_unwritten())) == (True, [SECOND])
    decisions.classify_record(SECOND)
    assert (decisions.lacks_records(), list(decisions.list_unwritten())) == (False, [])


@pytest.mark.parametrize(
    ("name", "epoch", "decided_at", "precedes"),
    [("pay", 1, 0, True), ("pay", 0, 11, False), ("other", 1, 10, False), ("other", 0, 11, True)],
)
def test_commits_are_ordered_by_epoch_or_else_by_time(name, epoch, decided_at, precedes):
    state = Transaction(id="pay", state="committed", updated_at=10)
    other = Commit(
        replace(state, id=name, epoch=epoch), {}, is_finished=True, decided_at=decided_at
    )
    assert Commit(state, {}, is_finished=True, decided_at=5).precedes(other) is precedes
