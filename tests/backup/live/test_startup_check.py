"""An update publishes only what `cursus replace` accepts, and reads only what is new for that."""

import os

import pytest

from backup.live.conftest import COMPACTING, change_bytes, wait_for_compaction
from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live.update import LiveCopy
from cursus.client.sync import Client, Consumer
from cursus.evidence.fs.files import EvidenceFile

pytestmark = pytest.mark.slow
NO_START = "no broker would start on the log directory: "


def zero(path, start=0):
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(min(path.stat().st_size - start, 64)))


def commit(shop):
    with (
        Client(shop.broker.address) as client,
        Consumer(client, "orders", group="billing", until="end") as consumer,
    ):
        assert list(consumer)


@pytest.mark.parametrize("damage", [os.unlink, zero])
@pytest.mark.parametrize("name", ["*.compacted-*", layout.LIFECYCLE_EPOCH])
def test_a_damaged_marker_stops_the_updates_until_it_is_put_back(shop, name, damage):
    with Client(shop.broker.address) as client:
        client.truncate_topic("prices", 1)
    shop.send("prices", 1)
    shop.send("prices", 5, key="tea")
    shop.start(**COMPACTING)
    wait_for_compaction(shop.list_logs("prices")[0])
    shop.start()
    shop.copy.update()
    (marker,) = shop.logs.glob(f"prices/{name}")
    damage(marker)
    shop.require_refusal(f"{marker.name} is gone or corrupt")
    shop.run(shop.run("cursus backup --log-dir logs --update live", [1]).splitlines()[-1])
    shop.start()
    shop.send("prices", 1)
    shop.copy.update()
    assert shop.restore("prices")[-1] == shop.sent["prices"][-1]


def test_the_verdict_takes_a_lost_marker_for_no_rename(shop):
    shop.send("prices", 7, key="tea")
    shop.send("prices", 1, key="milk")
    shop.send("prices", 6, key="tea")
    shop.start(**COMPACTING)
    wait_for_compaction(log := shop.list_logs("prices")[1])  # it loses only its first records
    shop.stop()
    output = shop.run(f"rm {log}.compacted-*; inspect-db verdict logs", [3, 4, 5])
    assert ("but the file name says 4" in output, "Undo the rename" in output) == (True, False)


def test_no_copy_begins_without_a_marker_that_a_broker_needs(shop):
    with Client(shop.broker.address) as client:
        client.truncate_topic("prices", 1)
    (shop.logs / "prices" / layout.LIFECYCLE_EPOCH).unlink()
    output = shop.run("mkdir second; cursus backup --log-dir logs --update second", [1])
    assert (NO_START in output, (shop.root / "second/current").exists()) == (True, False)


@pytest.mark.parametrize("name", ["orders/*12.log", layout.JOURNAL])
def test_new_bytes_that_cannot_be_read_are_not_published(shop, name):
    before = list(shop.sent["orders"])
    (path,) = shop.logs.glob(name)
    start = path.stat().st_size
    for _ in range(2):
        shop.transact()
    intact = path.read_bytes()
    zero(path, start)
    shop.require_refusal(f"{NO_START}.*{path.name}")
    assert shop.restore() == before
    with path.open("r+b") as file:
        file.write(intact)
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_a_changed_commit_stops_the_updates_only_while_it_would_stop_a_broker(shop):
    commit(shop)
    (log,) = (it for it in shop.list_logs(layout.INTERNAL_TOPIC) if b":16" in it.read_bytes())
    change_bytes(log, b":16", b":15")
    shop.require_refusal(f"{NO_START}.*has changed since it was written")
    shop.send("orders")
    commit(shop)
    shop.copy.update()
    shop.run(f"mkdir trial; cursus replace --log-dir trial --with {shop.backup} --archive none")


def test_a_high_watermark_beyond_the_commits_stops_the_updates(shop):
    shop.start()
    (shop.logs / layout.INTERNAL_TOPIC / layout.hwm_file_name(1)).write_text("9\n")
    shop.require_refusal(f"{NO_START}.*the checkpoint says 9")


@pytest.mark.parametrize(
    ("accident", "strays"),
    [
        ("cp -a orders orders.bak; ln -s nowhere orders.bak/link", ["orders.bak"]),
        ("cp orders/*00000.log 'orders/partition_0 (copy).log'", ["orders/partition_0 (copy).log"]),
        ("truncate -s 0 */*.hwm; truncate -s 3 */*.hwm", []),
        ("mkdir notes; echo x > notes/todo.log", []),
    ],
)
def test_the_copy_stays_fresh_if_a_restore_needs_no_more(shop, accident, strays):
    shop.run_frozen(f"cd logs; {accident}")
    for _ in range(2):
        shop.send("orders")
        shop.copy.update()
        assert (shop.copy.strays, shop.restore()) == (strays, shop.sent["orders"])


#: Root loses its right to read everything, as the account of a broker lacks it.
UNPRIVILEGED_BROKER = """
import os, sys
without_rights = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] * (os.geteuid() == 0)
words = [*without_rights, os.path.join(os.path.dirname(sys.executable), "cursus"), "serve"]
os.execvp(words[0], words)
"""


def test_an_unreadable_directory_is_left_out_unless_it_is_a_topic(shop):
    shop.stop()
    shop.broker.program = ["-c", UNPRIVILEGED_BROKER]
    with (shop.root / "broker.log").open("ab") as shop.broker.log:
        shop.broker.start()
    shop.send("orders")
    try:
        shop.run_frozen("cp -r logs/orders logs/orders.bak; chmod 0 logs/orders.bak")
        shop.copy.update()
        assert (shop.copy.strays, shop.restore()) == (["orders.bak"], shop.sent["orders"])
        shop.run("chmod 0 logs/prices")
        with pytest.raises(BackupError, match="prices: Permission denied"):
            shop.copy.update()
    finally:
        shop.run("chmod 700 logs/orders.bak logs/prices")


def test_an_update_scans_only_new_bytes(shop, monkeypatch):
    shop.send("orders", 1)
    commit(shop)
    shop.copy.update()
    names = [*shop.logs.glob("*/*.log"), shop.logs / layout.JOURNAL]
    copied = {str(it.relative_to(shop.logs)): it.stat().st_size for it in names}
    shop.transact()
    commit(shop)
    starts = {}

    def watch(method):
        original = getattr(EvidenceFile, method)

        def read(file, wanted, position):
            starts[file._path] = min(position, starts.get(file._path, position))
            return original(file, wanted, position)

        monkeypatch.setattr(EvidenceFile, method, read)

    watch("pread")
    watch("pread_into")
    LiveCopy(str(shop.logs), str(shop.folder)).update()
    scanned = {path: start for path, start in starts.items() if path in copied}
    assert len(scanned) == 3  # of the orders, of the commits and of the journal
    assert scanned == {path: copied[path] for path in scanned}
