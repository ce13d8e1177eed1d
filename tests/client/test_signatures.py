"""The blocking client takes the same arguments as the asyncio client."""

import inspect

import pytest

from cursus import client as aio
from cursus.client import sync

OPTIONS = {
    "Client": sync.ClientOptions,
    "Producer": sync.ProducerOptions,
    "Consumer": sync.ConsumerOptions,
}
ASYNCIO_ONLY = {
    # For simulations, and for the other classes of the client.
    "Client": {
        "dial",
        "random",
        "ask",
        "connect",
        "join",
        "leave",
        "list_components",
        "unique_name",
    },
    "Consumer": {"assignment", "status", "stop_committing"},  # docs/api.md says so
}


def list_parameters(function):
    parameters = inspect.signature(function).parameters.values()
    return [(item.name, item.kind, item.default) for item in parameters]


def list_public_members(kind):
    return {name for name in vars(kind) if not name.startswith("_")}


@pytest.mark.parametrize("name", ["Client", "Producer", "Consumer", "Transaction", "EventStore"])
def test_both_clients_have_the_same_methods_and_arguments(name):
    blocking, original = getattr(sync, name), getattr(aio, name)
    shared = list_public_members(original) - ASYNCIO_ONLY.get(name, set())
    assert shared - list_public_members(blocking) == set()
    for member in shared if name in OPTIONS else {*shared, "__init__"}:
        if callable(method := getattr(original, member)):
            assert list_parameters(getattr(blocking, member)) == list_parameters(method), member


@pytest.mark.parametrize("name", OPTIONS)
def test_the_typed_options_are_those_of_the_asyncio_class(name):
    parameters = inspect.signature(getattr(aio, name)).parameters.values()
    keywords = {item.name for item in parameters if item.kind is item.KEYWORD_ONLY}
    assert set(OPTIONS[name].__annotations__) == keywords - ASYNCIO_ONLY.get(name, set())
