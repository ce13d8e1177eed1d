"""An impossible date has the same message on every version of Python."""

import pytest

from cursus.formats import timestamps


@pytest.mark.parametrize(
    ("day", "message"),
    [
        ("2026-13-01", "month must be in 1..12"),
        ("0000-00-01", "month must be in 1..12"),
        ("2026-02-29", "day is out of range for month"),
        ("0000-02-30", "day is out of range for month"),
    ],
)
def test_an_impossible_date_is_refused(day, message):
    with pytest.raises(ValueError) as raised:
        timestamps.parse(f"{day}T00:00:00Z")
    assert str(raised.value) == message


def test_the_year_0_is_a_leap_year():
    assert timestamps.parse("0000-02-29T00:00:00Z") == -307 * 86_400 * 10**9
