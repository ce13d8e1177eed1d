"""The checks of ``make test-server`` notice what they must. These tests need no guest."""

import lzma
import os
import shutil

import pytest
from support.fixture_cases import ROOT
from support.power_cuts import zero_from

from campaigns.server.ledger import parse_ledger
from campaigns.server.states import check_state
from cursus import layout

pytestmark = [pytest.mark.slow, pytest.mark.full_size]

CASE = ROOT / "power-cuts/zeros-inside-a-record"
LEDGER = lzma.decompress((CASE / "acknowledged.txt.xz").read_bytes()).decode()
STATE, SHORT = (f"{topic}/{layout.segment_log(0, 13)}" for topic in ("state", "short"))


@pytest.fixture
def logs(tmp_path):
    return shutil.copytree(CASE / "log_dir", tmp_path / "logs")


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("order 0 52 7", "orders are lost"),
        ("state 1 100099", "has lost the value"),
        ("short 100099", "short lacks"),
        ("transaction 7", "a transaction is lost"),
        ("abort 100000", "an aborted transaction is visible"),
        ("bill 7", "a bill is lost"),
        ("commit shipping 0 13", "shipping is at 12"),
        ("event cart-5001 5", "does not have its 5 events"),
        ("snapshot cart-5001 8", "has lost snapshot 8"),
    ],
)
def test_an_acknowledgement_without_its_data_fails(logs, line, complaint):
    with pytest.raises(AssertionError, match=complaint):
        check_state(logs, parse_ledger(LEDGER + line))


def test_a_reported_loss_fails(logs):
    (logs / "orders/partition_0.hwm").write_text("99\n")
    with pytest.raises(AssertionError, match="reports a loss"):
        check_state(logs, parse_ledger(LEDGER))


def test_the_steps_after_a_permitted_refusal_lose_nothing(logs):
    zero_from(logs / STATE, 221_243)
    found = check_state(logs, parse_ledger(LEDGER))
    assert found == "refused as permitted, and recovered: zeros in a new block"


def test_another_refusal_fails(logs):
    os.truncate(logs / layout.MANIFEST, 10)
    with pytest.raises(AssertionError, match="the broker is not ready"):
        check_state(logs, parse_ledger(LEDGER))


def test_a_zeroed_value_is_excused_only_if_it_was_not_acknowledged(logs):
    zero_from(logs / SHORT, 225_280)
    before = LEDGER.replace("short 100024\n", "")
    assert "a known fault" in check_state(logs, parse_ledger(before))
    with pytest.raises(AssertionError, match="changed value at offset 24"):
        check_state(logs, parse_ledger(f"{before}short 100024"))
