"""Each field of a record is converted or refused when it is accepted, so a bad one fails alone."""

import array
import asyncio
import base64
import ctypes
import pickle
from itertools import count

import numpy as np
import pytest

import cursus
from client.help import run
from cursus import client as aio
from cursus import errors as official
from cursus.client import Extras, InvalidRequest, RecordsLost
from cursus.client.sync import Client, Consumer, EventStore, Producer
from cursus.formats.arguments import ArgumentError
from cursus.testing import Broker

LONG = 65_536
_names = (f"name{number}" for number in count())


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with Broker(tmp_path_factory.mktemp("broker")) as broker, Client(broker.address) as client:
        client.create_topic("events", 1, event_sourcing=True)
        client.create_topic("bills", 1)
        yield client


@pytest.fixture
def store(client):
    return EventStore(client, "events")


def send_between_others(client, **odd):
    """Send a record in one batch with two others. Return its result and what is stored."""

    async def main():
        async with aio.Client(str(client.inner.address)) as own:
            async with aio.Producer(own) as producer:
                first = await producer.send("bills", "first")
                sends = [{"value": "before"}, {"value": "odd", **odd}, {"value": "after"}]
                calls = [producer.send(**{"topic": "bills", **options}) for options in sends]
                results.extend(await asyncio.gather(*calls, return_exceptions=True))
            async with aio.Consumer(own, "bills", start=first.offset + 1, until="end") as bills:
                stored.update({bill.value: bill async for bill in bills})

    results, stored = [], {}
    run(main())
    return results[1], stored


@pytest.mark.parametrize(
    ("extras", "expected"),
    [
        (Extras(metadata="é"), ("", 0, 0, b"\xc3\xa9")),
        (Extras(None, None, None, None), ("", 0, 0, b"")),
        (Extras(b"Paid", "2", 3.0, bytearray(b"m")), ("Paid", 2, 3, b"m")),
        (Extras("\udcff", np.int32(2), 1, ""), ("\udcff", 2, 1, b"")),
        (Extras(np.str_("Paid"), metadata=np.bytes_(b"m")), ("Paid", 0, 0, b"m")),
        (
            Extras("e" * 65_535, 2**32 - 1, 2**64 - 1, b"m" * 65_535),
            ("e" * 65_535, 2**32 - 1, 2**64 - 1, b"m" * 65_535),
        ),
        (aio.Record("other", 0, 0, b"", event_type="Paid"), ("Paid", 0, 0, b"")),
    ],
)
def test_extras_with_a_clear_meaning_are_stored(client, extras, expected):
    odd = send_between_others(client, extras=extras)[1][b"odd"]
    assert (odd.event_type, odd.schema_version, odd.aggregate_version, odd.metadata) == expected


@pytest.mark.parametrize(
    ("extras", "text"),
    [
        (Extras(metadata={"a": 1}), "metadata must be bytes or str, not dict"),
        (Extras(metadata=np.int64(7)), "metadata must be bytes or str"),
        (Extras(metadata=b"m" * LONG), "metadata has 65536 bytes"),
        (Extras("é" * 32_768), "event_type has 65536 bytes"),
        (Extras("\ud800"), "event_type must"),
        (Extras(schema_version=2**32), "schema_version must"),
        (Extras(schema_version=1.5), "schema_version must"),
        (Extras(aggregate_version=True), "aggregate_version must"),
        (Extras(metadata=0), "metadata must be bytes or str, not int"),
        (Extras(aggregate_version=-1), "aggregate_version must"),
        ({"event_type": "Paid"}, "extras must be an Extras"),
    ],
)
def test_a_record_with_unusable_extras_fails_alone(client, extras, text):
    error, stored = send_between_others(client, extras=extras)
    assert type(error) is InvalidRequest
    assert text in str(error)
    assert list(stored) == [b"before", b"after"]


def test_a_partition_as_a_float_does_not_fail_later_records(client):
    with Producer(client) as producer:
        assert producer.send("bills", "a", partition=0.0).partition == 0
        assert producer.send("bills", "b", partition=0).partition == 0
        assert producer.send(b"bills", "c").topic == "bills"
        with pytest.raises(ArgumentError, match="partition must be a whole number"):
            producer.send("bills", "d", partition=0.5)


def test_the_blocking_put_copies_extras_and_counts_bad_ones_as_refused(client):
    start, metadata = client.offsets("bills")[0].latest, bytearray(b"one")
    with Producer(client, linger=60) as producer:
        producer.put("bills", "good", extras=Extras(metadata=metadata))
        metadata[:] = b"two"
        producer.put("bills", "bad", extras=Extras(metadata=7))
        with pytest.raises(RecordsLost) as raised:
            producer.flush()
    lost = pickle.loads(pickle.dumps(raised.value))
    assert (type(lost), lost.refused, lost.unknown) == (RecordsLost, 1, 0)
    assert type(lost.__cause__) is InvalidRequest
    with Consumer(client, "bills", start=start, until="end") as bills:
        assert [bill.metadata for bill in bills] == [b"one"]


def test_extras_count_towards_the_size_of_a_batch(client):
    sizes = []
    with Producer(client, linger=60, batch_bytes=2500) as producer:
        producer.inner.on_answer = lambda _topic, _partition, size, _error: sizes.append(size)
        for _ in range(4):
            producer.put("bills", "a", extras=Extras(metadata=b"m" * 1000))
    assert sizes == [2, 2]


@pytest.mark.parametrize(
    ("name", "text"),
    [("key", "k"), ("event_type", "e"), ("metadata", "m"), ("metadata", "  "), ("metadata", "🙂")],
)
def test_an_overlong_event_is_only_invalid(store, name, text):
    event = {"key": next(_names), "value": "a", "version": 1}
    with pytest.raises(InvalidRequest, match=f"not stored: {name} has") as raised:
        store.append(**event | {name: text * (16_384 if text == "🙂" else LONG)})
    assert type(raised.value) is InvalidRequest
    assert store.append(**event | {name: text[0].encode()[:1] * 65_535}).version == 1


def test_the_official_store_calls_an_overlong_event_a_refusal(client):
    with (
        cursus.EventStore(str(client.inner.address), "events", "p") as store,
        pytest.raises(official.ConnectionError, match="not stored") as raised,
    ):
        store.append("k", 1, cursus.Event("Paid", "a", metadata="m" * LONG))
    assert isinstance(raised.value, official.BrokerError)


def test_the_hint_for_a_protobuf_event_works(store):
    key, message = next(_names), b"\n\xc8\x01" + b"a" * 200
    with pytest.raises(InvalidRequest, match=r"cannot begin or end with whitespace.*Base64"):
        store.append(key, message, version=1)
    store.append(key, base64.b64encode(message), version=1)
    assert base64.b64decode(store.read(key).events[0].value) == message


@pytest.mark.parametrize(("key", "rule"), [("Ann Lee", "whitespace"), ("amessage=", '"message="')])
def test_a_misread_key_names_the_rule(store, key, rule):
    with pytest.raises(InvalidRequest, match=f"^key cannot contain {rule}"):
        store.append(key, "a", version=1)


def test_the_advice_for_a_numpy_id_finds_the_events_under_its_raw_bytes(store):
    store.append(b"\7\0\0\0\0\0\0\0", "a", version=1)
    key = np.int64(7)
    with pytest.raises(ArgumentError, match=r"str\(key\).*bytes\(memoryview\(key\)\)"):
        store.append(key, "b", version=2)
    assert store.version(bytes(memoryview(key))) == 1


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (0, "pass str(value)"),
        (np.float64(1), "raw bytes"),
        (np.True_, "raw bytes"),
        (np.datetime64("2030"), "raw bytes"),
        (np.array(7), "raw bytes"),
        (np.array("a lamp"), "raw bytes"),
        (ctypes.c_int(7), "raw bytes"),
        (np.array(["a lamp", 3], dtype=object), "addresses"),
        (np.array("a lamp", dtype=object), "addresses"),
        (np.array([("a lamp", 3)], dtype="O,i")[0], "addresses"),
        (memoryview(np.array([None])), "addresses"),
        (ctypes.c_char_p(b"a lamp"), "addresses"),
        (ctypes.c_wchar_p("a lamp"), "addresses"),
        (ctypes.pointer(ctypes.c_int(7)), "addresses"),
        (np.array(["2030"], dtype="datetime64[D]"), "encode it first"),
    ],
)
def test_a_value_that_is_no_data_fails_alone(client, value, advice):
    error, stored = send_between_others(client, value=value)
    assert type(error) is ArgumentError
    assert advice in str(error)
    assert list(stored) == [b"before", b"after"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (bytearray(b"a"), b"a"),
        (memoryview(b"a"), b"a"),
        (array.array("h", [7]), b"\7\0"),
        (ctypes.c_char(b"a"), b"a"),
        (np.bytes_(b"a"), b"a"),
        (np.void(b"a"), b"a"),
        (np.str_("a"), b"a"),
        (np.array([7], dtype="<i2"), b"\7\0"),
        (np.array([0], dtype="complex64"), bytes(8)),
        (np.array([(7,)], dtype=[("Oz", "u1")]), b"\7"),
    ],
)
def test_a_buffer_is_stored_as_its_bytes(client, value, expected):
    assert list(send_between_others(client, value=value)[1]) == [b"before", expected, b"after"]
