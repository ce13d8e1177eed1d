"""A sample of the programs in ``judge.py``; ``make programs`` runs 20,000."""

import asyncio
from functools import partial

import pytest
from campaigns.simulation.ledger import InvariantError
from server.running import RunningBroker

from client.judge import judge
from client.runners import Blocking
from cursus.client import Consumer, sync
from cursus.client.consumer.core import ConsumerCore
from cursus.client.producer import sender


@pytest.fixture
def blocking(tmp_path):
    with RunningBroker(tmp_path / "logs") as broker:
        yield partial(Blocking, f"127.0.0.1:{broker.port}")


@pytest.mark.slow
def test_programs_with_asyncio(size):
    judge(size(60, 500))


@pytest.mark.slow
def test_programs_without_asyncio_on_a_real_broker(blocking, size):
    judge(size(12, 200), blocking, shrink=False)


@pytest.mark.slow
def test_a_loop_that_drops_its_page_is_found(blocking, monkeypatch):
    def by_pages(self):
        while records := self.get_many():
            yield from records

    monkeypatch.setattr(sync.Consumer, "__iter__", by_pages)
    monkeypatch.setattr(Blocking, "patience", 1.0)
    with pytest.raises(InvariantError, match=r"^(order|close)"):
        judge(50, blocking, shrink=False, only=["read_in_several_ways"])


def test_a_reused_sequence_number_is_found(monkeypatch):
    deliver = sender.PartitionSender._deliver

    async def forgetful(self, batch):
        numbers = self._epoch, self._next_sequence
        try:
            return await deliver(self, batch)
        except asyncio.CancelledError:
            self.loop.call_soon(
                vars(self).update, {"_epoch": numbers[0], "_next_sequence": numbers[1]}
            )
            raise

    monkeypatch.setattr(sender.PartitionSender, "_deliver", forgetful)
    with pytest.raises(InvariantError, match=r"^receipt"):
        judge(50, shrink=False, only=["publish", "cancel_all_tasks"])


@pytest.mark.slow
def test_a_close_that_finishes_the_record_of_another_task_is_found(monkeypatch):
    close = Consumer.close

    def finishing(self):
        self._core.cursor.mark_processed()
        return close(self)

    monkeypatch.setattr(Consumer, "close", finishing)
    with pytest.raises(InvariantError, match=r"^unfinished"):
        judge(50, shrink=False, only=["read", "close_elsewhere"])


def test_a_close_that_does_not_wait_for_the_first_is_found(monkeypatch):
    shut_down = ConsumerCore._shut_down

    async def once(self, timeout):
        return {} if self._subscription.is_closed else await shut_down(self, timeout)

    monkeypatch.setattr(ConsumerCore, "_shut_down", once)
    with pytest.raises(InvariantError, match=r"^close"):
        judge(50, shrink=False, only=["read", "close_elsewhere_and_here"])
