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


@pytest.mark.parametrize("suffix", ["", ".suspect", ".unchecked", ".damaged", "/"])
def test_the_name_of_a_backup_is_a_time(suffix):
    time = timestamps.parse_user_time(f"2030-01-31T030405Z{suffix}")
    assert timestamps.format_rfc3339(time) == "2030-01-31T03:04:05Z"


@pytest.mark.parametrize(
    "text", ["2030-01-31T030405", "2030-02-31T030405Z", "2030-01-31T030405Z.x"]
)
def test_a_name_that_no_backup_has_is_no_time(text):
    with pytest.raises(ValueError, match="is not a time like"):
        timestamps.parse_user_time(text)
