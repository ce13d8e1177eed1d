"""A wrong token raises an error that programs for the official client catch."""

import asyncio
import pickle

import pytest

import cursus
from cursus.client import AuthenticationFailed
from cursus.testing import Broker


@pytest.mark.slow
def test_a_wrong_token_is_a_protocol_error(tmp_path):
    user = {"principal": "shop", "token": "right", "permissions": ["topic.read"]}
    login = {"principal": "shop", "auth_token": "wrong"}
    with Broker(tmp_path, enable_sasl=True, sasl_users=[user]) as broker:
        brokers = [broker.address]
        producing = cursus.ProducerConfig("t", brokers=brokers, **login)
        consuming = cursus.ConsumerConfig("t", brokers=brokers, group_id="g", **login)
        store = (broker.address, "t", "id")
        for call in (
            lambda: cursus.Producer(producing),
            lambda: asyncio.run(cursus.AsyncProducer(producing).start()),
            lambda: next(iter(cursus.Consumer(consuming))),
            lambda: asyncio.run(cursus.AsyncConsumer(consuming).start()),
            lambda: cursus.OffsetClient(brokers, **login).list_offsets("t"),
            lambda: cursus.AdminClient(cursus.AdminConfig(brokers, **login)).delete_topic("t"),
            lambda: cursus.TransactionalProducer("id", brokers, **login).begin_transaction(),
            lambda: cursus.EventStore(*store, **login).create_topic(1),
            lambda: asyncio.run(cursus.AsyncEventStore(*store, **login).create_topic(1)),
        ):
            with pytest.raises(cursus.ProtocolError) as error:
                call()
            assert isinstance(error.value.__cause__, AuthenticationFailed)
            assert error.value.code == "authentication_failed"
        assert isinstance(pickle.loads(pickle.dumps(error.value)), cursus.ProtocolError)
