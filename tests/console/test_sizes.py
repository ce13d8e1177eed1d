"""Sizes have binary units."""

import pytest

from cursus.console.terminal import format_size


@pytest.mark.parametrize(
    ("size", "unit", "text"),
    [
        (1023, None, "1,023 B"),
        (1024, None, "1.0 KiB"),
        (140 << 30, None, "140 GiB"),
        (1000 << 10, None, "1.0 MiB"),
        (1 << 70, None, "1024 EiB"),
        (3 << 29, "MiB", "1,536.0 MiB"),
        (0, "MiB", "0.0 MiB"),
    ],
)
def test_a_size(size, unit, text):
    assert format_size(size, unit) == text
