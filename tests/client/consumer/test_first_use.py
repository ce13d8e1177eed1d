"""A watched value behaves like the plain one, and reports its first use."""

import copy
import dataclasses
import pickle

import msgspec
import pytest

from cursus.client import Record
from cursus.client.consumer.first_use import FirstUseWatch
from cursus.types import Message


def record():
    return Record("t", 0, 7, b"v")


def message():
    return Message(offset=7)


def batch():
    return [record()]


def matched(value):
    match value:
        case Record(offset=offset):
            return offset


USES = [
    *((make, use) for make in (record, message, batch) for use in (str, "{}".format, copy.copy)),
    *((make, lambda it: pickle.loads(pickle.dumps(it))) for make in (record, message, batch)),
    *((make, lambda it, m=make: (it == m(), it != m())) for make in (record, message, batch)),
    *((make, lambda it, m=make: (m() != it, m() == it)) for make in (record, message, batch)),
    *((record, use) for use in (lambda it: it.value, hash, matched)),
    *((message, use) for use in (lambda it: it.offset, dataclasses.asdict, vars)),
    *((batch, use) for use in (len, bool, list, lambda it: it[-1], lambda it: [*reversed(it)])),
]


@pytest.mark.parametrize(("make", "use"), USES)
def test_a_use_gives_the_plain_result_and_is_reported_once(make, use):
    reports = []
    watch = FirstUseWatch(make(), reports.append)
    assert use(watch.value) == use(watch.value) == use(make())
    assert [report is watch.value for report in reports] == [True]


@pytest.mark.parametrize("make", [record, message, batch])
def test_passing_by_is_no_use(make):
    reports = []
    watch = FirstUseWatch(make(), reports.append)
    assert repr(watch.value) == repr(make())
    assert isinstance(watch.value, type(make()))
    assert not isinstance(watch.value, BaseException)
    assert not reports
    str(watch.value)
    assert reports


def test_a_record_outlives_its_watch():
    reports = []
    value = FirstUseWatch(record(), reports.append).value
    assert msgspec.json.decode(msgspec.json.encode(value))["offset"] == 7
    assert (value.offset, type(value), reports) == (7, Record, [])
