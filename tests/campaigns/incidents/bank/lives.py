"""Give a topic or the whole store a new life on purpose, after which the bank goes on working.

The journal is left as 0.9.0 left it: it keeps the superseded frames of the earlier life, unless the
last state of some ID names the topic.
"""

import shutil
from copy import deepcopy
from pathlib import Path

from campaigns.incidents.bank.application import TOPICS, Bank
from campaigns.incidents.bank.damage import copy_directory
from campaigns.incidents.bank.frames import find_absent_frames, read_logs
from campaigns.incidents.days import JOURNAL
from campaigns.incidents.recovery import Operator

#: The ways in which a topic gets a new life while the other topics keep theirs.
TRUNCATED, RECREATED, RESTORED = "truncated", "deleted and created", "deleted and restored"


def renew_topic(bank: Bank, operator: Operator, topic: str, way: str):
    """Return the logs of the earlier life, as :func:`read_logs` does."""
    with bank.running():
        _prepare_journal(bank)
        is_named = any(topic in state.topics() for state in bank.storage.transactions.values())
    earlier_logs, journal = read_logs(bank.logs), bank.logs / JOURNAL
    if way == RESTORED:
        shutil.rmtree(operator.work / "to-restore", ignore_errors=True)
        command = f"inspect-db salvage logs --config cursus.json --topic {topic} -o to-restore"
        operator.run(command, (0, 3))
    with bank.running():
        if way == TRUNCATED:
            bank.storage.truncate_topic(topic, bank.storage.topics[topic].revision)
        else:
            bank.storage.delete_topic(topic)
    if way == RESTORED:
        _restore_salvage(operator, topic)
    with bank.running():  # creates the topic and the group again
        bank.ledger.renew_topic(topic, restored=set(bank.read_view().select(topic)))
    # The other cases test the journal as this release leaves it.
    if bank.rng.random() < 0.9 and not is_named:
        journal.write_bytes(earlier_logs[journal])
    return earlier_logs


def _prepare_journal(bank):
    """In most cases, leave a few commits in superseded frames, like those of a wrong import."""
    if bank.rng.random() < 0.75:
        bank.storage.compact_journal()
        for _ in range(bank.rng.randint(1, 3)):
            bank.transfer()
        bank.run_worker()
    bank.move_ids_on(only_unfinished=bank.rng.random() < 0.1)


def _restore_salvage(operator, topic):
    broker = operator.environment["CURSUS_BROKER"]
    try:
        operator.run("systemctl start cursus")
        operator.run(f"cursus restore to-restore --topic {topic} --broker {broker} --execute")
    finally:
        operator.run("systemctl stop cursus")


def abandon_branch(bank: Bank, backup: Path, branch: Path):
    """Work for a day, move the store to ``branch``, and go back to the ``backup`` from before."""
    ledger = deepcopy(bank.ledger)
    with bank.running():
        bank.run_day(compacts_journal=bank.rng.random() < 0.3)
    bank.logs.rename(branch)
    copy_directory(backup, bank.logs)
    bank.ledger.abandon_branch(ledger)


def publish_lookalikes(bank: Bank, topic: str, other_logs):
    """Publish plain records that the journal's commits from ``other_logs`` could be taken for.

    In each partition, a block has as many offsets as these commits, and often as many bytes.
    The bank must be running.
    """
    rng, absent = bank.rng, find_absent_frames(other_logs, read_logs(bank.logs))
    for number in range(TOPICS[topic]["partitions"]):
        sizes, log = absent[topic, number], bank.storage.partition(topic, number)
        has_own_segment = rng.random() < 0.25
        bank.publish_plain(topic, number, [0] * rng.choice([0, 1, 3]))
        if has_own_segment:
            log.roll()
        bank.publish_plain(topic, number, sizes if rng.random() < 0.5 else [0] * len(sizes))
        if has_own_segment:
            log.roll()
        bank.publish_plain(topic, number, [0] * rng.choice([0, 1, 3]))
