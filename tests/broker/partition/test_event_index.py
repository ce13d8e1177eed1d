"""A read of an aggregate gets only the events below the end that its caller names."""

import pytest

from cursus.broker.partition.event_index import EventTable


@pytest.mark.parametrize(
    ("end", "offsets", "version"), [(3, [], 0), (4, [3], 1), (7, [3], 1), (8, [3, 7], 2)]
)
def test_the_event_at_the_end_offset_is_not_read(end, offsets, version):
    table = EventTable("carts")
    table.add_all([(b"cart", 1, 3), (b"cart", 2, 7)])
    assert table.offsets(b"cart", first_version=1, end=end) == offsets
    assert table.version(b"cart", end) == version
