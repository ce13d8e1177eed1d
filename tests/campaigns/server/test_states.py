"""The checks of ``make test-server`` notice what they must. These tests need no guest."""

import lzma
import os
import shutil

import pytest
from support.fixture_cases import ROOT
from support.power_cuts import SNAPSHOTS, zero_from
from support.tellers import run_teller

from campaigns.server.extents import mark_unwritten
from campaigns.server.image import run_on_host
from campaigns.server.ledger import LARGE_CART, format_snapshot, format_value
from campaigns.server.states import check_state, read_unwritten, save_state
from cursus import layout
from cursus.formats.record import Record

pytestmark = [pytest.mark.slow, pytest.mark.full_size]

CASE = ROOT / "power-cuts/zeros-inside-a-record"
LEDGER = lzma.decompress((CASE / "acknowledged.txt.xz").read_bytes()).decode()
STATE, SHORT = (f"{topic}/{layout.segment_log(0, 13)}" for topic in ("state", "short"))
#: A ledger without the last record of short, and a block boundary inside that record.
EARLIER_LEDGER, BLOCK = LEDGER.replace("short 100024\n", ""), 225_280


@pytest.fixture
def logs(tmp_path):
    if run_on_host("stat", "--file-system", "--format=%T", tmp_path) == "tmpfs\n":
        pytest.skip("tmpfs has no extents; put TMPDIR on ext4 or XFS")
    return shutil.copytree(CASE / "log_dir", tmp_path / "logs")


def check_logs(logs, ledger=LEDGER):
    save_state(logs.with_name("state"), logs, ledger)
    return check_state(logs.with_name("state"))


def unwrite_from(logs, name, position):
    zero_from(logs / name, position)
    mark_unwritten(logs, {name: [[position, (logs / name).stat().st_size]]})


def add_large_snapshot(logs):
    """Add an aggregate of which the ledger knows nothing."""
    key = LARGE_CART.encode()
    with run_teller(logs) as teller:
        event = Record(key=key, payload=format_value("carts", 1), aggregate_version=1)
        teller.storage.append_event("carts", 0, event)
        teller.storage.save_aggregate_snapshot("carts", 0, key, 1, format_snapshot(LARGE_CART, 1))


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
        check_logs(logs, LEDGER + line)


def test_a_reported_loss_fails(logs):
    (logs / "orders/partition_0.hwm").write_text("99\n")
    with pytest.raises(AssertionError, match="reports a loss"):
        check_logs(logs)


def test_the_steps_after_a_permitted_refusal_lose_nothing(logs):
    zero_from(logs / STATE, 221_243)
    found = check_logs(logs)
    assert found == "refused as permitted, and recovered: zeros in a new block, in a log"


def test_another_refusal_fails(logs):
    os.truncate(logs / layout.MANIFEST, 10)
    with pytest.raises(AssertionError, match="refuses without permission"):
        check_logs(logs)


def test_a_served_record_with_zeros_fails_although_it_was_not_acknowledged(logs):
    zero_from(logs / SHORT, BLOCK)
    with pytest.raises(AssertionError, match="changed value at offset 24"):
        check_logs(logs, EARLIER_LEDGER)


def test_a_served_snapshot_with_zeros_fails_although_it_was_not_acknowledged(logs):
    add_large_snapshot(logs)
    zero_from(logs / SNAPSHOTS, 4096)
    with pytest.raises(AssertionError, match="has a changed snapshot"):
        check_logs(logs)


def test_a_state_lists_unwritten_extents_but_no_holes_or_written_zeros(logs, tmp_path):
    with open(logs / "file", "wb") as file:
        os.posix_fallocate(file.fileno(), 8192, 4096)
        os.posix_fallocate(file.fileno(), 16384, 5000)
        file.write(bytes(4096))
    save_state(tmp_path / "state", logs, "")
    assert read_unwritten(tmp_path / "state") == {"file": [[8192, 12288], [16384, 21384]]}


def test_a_record_with_unwritten_blocks_is_not_served(logs):
    unwrite_from(logs, SHORT, BLOCK)
    assert check_logs(logs, EARLIER_LEDGER) == "started, and removed unwritten blocks"


def test_a_snapshot_with_unwritten_blocks_is_not_served(logs):
    add_large_snapshot(logs)
    unwrite_from(logs, SNAPSHOTS, 4096)
    assert check_logs(logs) == "started, and removed unwritten blocks"


def test_the_steps_after_a_refusal_bring_back_no_unwritten_blocks(logs):
    zero_from(logs / STATE, 221_243)
    unwrite_from(logs, SHORT, BLOCK)
    assert check_logs(logs, EARLIER_LEDGER).startswith("refused as permitted")
