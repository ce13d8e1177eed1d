"""Damage that the strict verdict and the nightly run must report in spite of the load."""

import os
import signal

from cursus import layout
from cursus.client.sync import Client


def list_logs(site, rng):
    """Choose a partition with three segments, from which retention cannot remove the damage."""
    partitions = [
        sorted(site.log_dir.glob(f"{topic}/partition_{number}_*.log"))
        for topic in ("orders", "bills")
        for number in range(6)
    ]
    return rng.choice([logs for logs in partitions if len(logs) > 2 and logs[-1].stat().st_size])


def delete_segment(site, rng):
    log = rng.choice(list_logs(site, rng)[1:-1])
    for path in log.parent.glob(f"{log.stem}.*"):
        path.unlink()


def change_record(site, rng):
    log = rng.choice(list_logs(site, rng)[:-1])
    log.chmod(0o600)
    with log.open("r+b") as file:
        file.seek(file.read().index(b"order "))
        file.write(b"O")


def truncate_log(site, rng):
    log = rng.choice(list_logs(site, rng)[-2:])
    log.chmod(0o600)
    os.truncate(log, log.stat().st_size // 2)


def put_back_older_journal(broker):
    """The journal then says that a transaction is open, although a log has its commit marker."""
    journal = broker.log_dir / layout.JOURNAL
    with Client(broker.address) as client, client.transaction("retired") as transaction:
        transaction.put("bills", "the last bill")
        transaction.flush()
        older = journal.read_bytes()
    broker.kill(signal.SIGTERM)
    journal.write_bytes(older)
    broker.start()


#: Each accident, with the findings of which the verdict must have one.
UNDER_LOAD = {
    "deleted segment": (delete_segment, {"segment_offsets_gap", "segment_ends_early"}),
    "changed record": (change_record, {"record_changed"}),
    "truncated log": (truncate_log, None),
}
