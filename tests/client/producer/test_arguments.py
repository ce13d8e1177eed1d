"""A producer refuses an argument that it cannot use, before any effect."""

import pytest

from client.help import run
from cursus.client import Client, Producer

NOWHERE = "127.0.0.1:1"  # no call gets as far as a connection


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"partitioner": "round_robin"}, "partitioner must be a function"),
        ({"buffer_bytes": 0}, "buffer_bytes must be at least 1, not 0"),
        ({"batch_records": -1}, "batch_records must be at least 0, not -1"),
        ({"batch_bytes": -1}, "batch_bytes must be at least 0, not -1"),
        ({"linger": "5ms"}, "linger must be"),
    ],
)
def test_an_unusable_option_raises(options, message):
    with pytest.raises(TypeError, match=message):
        Producer(Client(NOWHERE), **options)


@pytest.mark.parametrize("key", [0, 0.0, False, [], 7])
@pytest.mark.parametrize("partition", [None, 0])
def test_a_key_that_is_no_text_raises_even_if_it_is_false(key, partition):
    async def main():
        async with Producer(Client(NOWHERE)) as producer:
            with pytest.raises(TypeError, match="key must be bytes or str"):
                await producer.put("t", "x", key=key, partition=partition)

    run(main())
