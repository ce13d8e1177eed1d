"""Applications keep running while their broker is restored from a backup, or recovered."""

from contextlib import ExitStack

import pytest
from server.running import wait_for
from support.operator_site import make_names
from support.running_applications import connect, damage, open_consumer, recover

from cursus.client import NotFound, OutcomeUnknown, TransactionAborted, sync
from cursus.client.network.connection import BrokerConnection
from cursus.wire.frame import Command

pytestmark = pytest.mark.slow


def back_up(site):
    site.run("cursus backup --log-dir logs -o copy")


def restore(site):
    site.run("systemctl stop cursus")
    site.run("cursus replace --log-dir logs --with copy --archive old --execute")
    site.run("systemctl start cursus")


def wait_for_end(consumer):
    wait_for(lambda: consumer._core._error)
    with pytest.raises(NotFound) as raised:
        consumer.get(60)
    assert consumer.close() == {}
    return str(raised.value)


def test_a_restore_ends_the_members_whose_commits_it_has_undone(site):
    """All records are still there, so only the commits show the restore."""
    site.send("first", make_names("order-", 10))
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        none, older, same = (
            open_consumer(stack, site, "first", group=name) for name in ("none", "older", "same")
        )

        def work(*consumers):
            for consumer in consumers:
                consumer.get_many(60, max_records=3)
                consumer.commit()

        work(older, same)
        back_up(site)
        missing = open_consumer(stack, site, "first", group="missing")
        work(none, older, missing)
        restore(site)
        assert "has gone back from 3 to 0" in wait_for_end(none)
        assert "has gone back from 6 to 3" in wait_for_end(older)
        assert "has gone back from 3 to 0" in wait_for_end(missing)
        work(same)
        client = connect(stack, site)
        assert [client.committed(it, "first", 0) for it in ("none", "older", "same")] == [0, 3, 6]
        assert "missing" not in client.groups()


def test_a_recovery_ends_only_the_workers_whose_last_transaction_is_in_doubt(site, monkeypatch):
    site.send("first", make_names("order-", 10))
    site.create("other")
    site.send("other", ["bad", "good"])
    site.commit("idle", "other", 2)
    site.run("systemctl start cursus")
    dispatch = BrokerConnection._dispatch_reply

    def lose_response(connection, reply):
        if reply.command != Command.END_TXN:
            dispatch(connection, reply)

    with ExitStack() as stack:
        client = connect(stack, site)
        workers = {
            name: stack.enter_context(sync.Consumer(client, "first", group=name, commit=None))
            for name in ("first-batch", "later-batch", "aborted", "certain")
        }

        def begin(name):
            workers[name].get_many(60, max_records=3)
            transaction = client.transaction(name, consumer=workers[name])
            transaction.begin()
            return transaction

        for name in "later-batch", "aborted", "certain":
            begin(name).commit()
        begin("aborted").abort()
        for name in "first-batch", "later-batch":
            transaction = begin(name)
            with monkeypatch.context() as patch:
                patch.setattr(BrokerConnection, "_dispatch_reply", lose_response)
                with pytest.raises(OutcomeUnknown):
                    transaction.commit(timeout=1)
            transaction.close()
        # The end of another transaction says nothing about that one.
        other = client.transaction("other", consumer=workers["later-batch"])
        other.begin()
        other.abort()
        damage(site, "other", b"bad")

        def check_workers():
            for name in "first-batch", "later-batch":
                assert "whether its last transaction has committed" in wait_for_end(workers[name])
            wait_for(lambda: all(client.committed(it, "first", 0) for it in ("aborted", "certain")))

        recover(site, check_workers)
        assert [client.committed(name, "first", 0) for name in workers] == [3, 6, 3, 3]
        assert workers["aborted"].get(60).offset == workers["certain"].get(60).offset == 3


def test_half_of_an_overdue_transaction_cannot_commit_after_a_restore(site):
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        transaction = connect(stack, site).transaction("transfer")
        transaction.begin()
        transaction.send("first", "debit")
        back_up(site)
        transaction.send("first", "credit")
        site.configure(transaction_timeout_ms=1)
        restore(site)
        with pytest.raises(TransactionAborted):
            transaction.commit()
    assert site.read("first") == []


def test_a_producer_warns_only_if_the_broker_knows_it_and_has_lost_its_records(site, caplog):
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        known, unknown = (stack.enter_context(sync.Producer(connect(stack, site))) for _ in "ab")
        known.send("first", "kept")
        back_up(site)
        for producer in known, known, unknown:
            producer.send("first", "lost")
        restore(site)
        unknown.send("first", "new")
        assert "has lost" not in caplog.text
        for _ in range(2):
            known.send("first", "newer")
    assert caplog.text.count("first partition 0: the broker has lost records that it had") == 1
    assert "It lacks the last 2 records" in caplog.text
    assert site.read("first") == ["kept", "new", "newer", "newer"]
