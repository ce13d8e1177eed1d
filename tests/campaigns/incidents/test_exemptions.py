"""An exemption covers only what the damage explains. The rest is still a violation."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from campaigns.incidents import advice_invariants
from campaigns.incidents.application import GROUPS, Entry, Ledger
from campaigns.incidents.hidden import Hit
from campaigns.incidents.invariants import MANIFEST
from campaigns.incidents.recovery import Outcome
from campaigns.incidents.restarts import tolerate_explained_errors
from campaigns.incidents.traces import Traces
from cursus.storage.errors import StoreError

CLICKS = [Entry("clicks", 0, "key", f"clicks-{number}") for number in range(5)]
WAGE = Entry("wages", 0, "key", "wages-0")
EVENTS = [Entry("trips", 0, "trip", f"leg-{version}", version) for version in (1, 2, 3)]


def lose(records):
    """Return a scenario and its outcome. No file shows the loss of the last two clicks."""
    ledger = Ledger(dict.fromkeys(records, 0))
    scenario = SimpleNamespace(
        ledger=ledger,
        find_ledger_of_files=lambda: ledger,
        hidden=Hit(frozenset(CLICKS[3:])),
        frames={entry.value: entry.value.encode() for entry in records},
        traces=Traces({}, ledger),
        files={},
        unmoved={},
        expired_unseen=frozenset(),
        backups=[],
        restart=None,
    )
    return scenario, Outcome([], {}, set(), dict.fromkeys(GROUPS, ()), 0, [], set())


@pytest.mark.parametrize(
    ("lost", "figure", "violations"),
    [
        (CLICKS, 3, []),
        (CLICKS, 5, []),
        (CLICKS, 2, ["lost of (None, 'clicks', 0) is 5, but announced as 2 to 2"]),
        (CLICKS, 6, ["lost of (None, 'clicks', 0) is 5, but announced as 6 to 6"]),
        ([*CLICKS, WAGE], 3, ["lost of (None, 'wages', 0) is 1, but not announced"]),
    ],
)
def test_a_figure_may_omit_only_the_hidden_records(lost, figure, violations):
    row = {"measure": "destroyed", "precision": "exact", "records": figure}
    row |= {"topic": "clicks", "partition": 0, "group": None, "aggregate": None}
    assert list(advice_invariants.the_impact_is_true(*lose(lost), [row], ["lost"])) == violations


@pytest.mark.parametrize(("lost", "violations"), [(CLICKS[3:], 0), (CLICKS[2:], 1)])
def test_a_complete_recovery_may_lack_only_the_hidden_records(lost, violations):
    found = advice_invariants.a_complete_recovery_has_every_record(*lose(lost), {"complete": True})
    assert len(list(found)) == violations


@pytest.mark.parametrize(("partitions", "is_shown"), [(1, False), (2, True)])
def test_a_manifest_shows_only_the_loss_of_partitions_that_it_declares(partitions, is_shown):
    manifest = b'{"topics":[{"name":"trips","partitions":%d}]}' % partitions
    ledger = Ledger({EVENTS[0]._replace(partition=1): 0})
    assert Traces({MANIFEST: (manifest, len(manifest))}, ledger).shows_loss("trips") == is_shown


@pytest.mark.parametrize(
    ("code", "lost", "is_tolerated"),
    [
        ("stream_index_gap", EVENTS[1], True),
        ("stream_index_gap", EVENTS[2], False),
        ("snapshot_version_exceeds_stream", EVENTS[2], True),
        ("snapshot_version_exceeds_stream", EVENTS[1], False),
        ("aggregate_write_failed", EVENTS[1], False),
    ],
)
def test_only_lost_events_explain_an_error_after_a_restart(code, lost, is_tolerated):
    has_continued = False
    with suppress(StoreError):
        with tolerate_explained_errors({*EVENTS} - {lost}, [lost]):
            raise StoreError(code, version=3)
        has_continued = True
    assert has_continued == is_tolerated
