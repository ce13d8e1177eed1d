"""Damage that the verdict and the nightly run must report in spite of the load."""

import os
import signal

from server.running import wait_for

from cursus import layout
from cursus.client.sync import Client


def list_logs(broker, rng):
    """Choose a partition with three segments, from which retention cannot remove the damage."""
    partitions = [
        sorted(broker.log_dir.glob(f"{topic}/partition_{number}_*.log"))
        for topic in ("orders", "bills")
        for number in range(6)
    ]
    return rng.choice([logs for logs in partitions if len(logs) > 2 and logs[-1].stat().st_size])


def delete_segment(broker, rng):
    _delete_files(rng.choice(list_logs(broker, rng)[1:-1]))


def delete_first_segment(broker, rng):
    _delete_files(list_logs(broker, rng)[0])


def purge_after_loss(broker, rng):
    """Retention passes the lost segment, so only the start record still shows it."""
    first, second, *_ = list_logs(broker, rng)
    _delete_files(first)
    with Client(broker.address, timeout=120) as client:
        client.alter_topic(first.parent.name, retention_bytes=1)
        wait_for(lambda: not second.exists(), 120)
        client.alter_topic(first.parent.name, retention_bytes=1 << 40)


def _delete_files(log):
    for path in log.parent.glob(f"{log.stem}.*"):
        path.unlink()


def change_record(broker, rng):
    log = rng.choice(list_logs(broker, rng)[:-1])
    log.chmod(0o600)
    with log.open("r+b") as file:
        file.seek(file.read().index(b"order "))
        file.write(b"O")


def truncate_log(broker, rng):
    log = rng.choice(list_logs(broker, rng)[-2:])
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
    "deleted first segment": (delete_first_segment, {"log_head_missing"}),
    "purge after a loss": (purge_after_loss, {"log_head_missing"}),
    "changed record": (change_record, {"record_changed"}),
    "truncated log": (truncate_log, None),
}
