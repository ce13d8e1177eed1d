"""The retention time takes a unit, unless a misreading could delete records too early."""

import pytest

from cursus.settings import values
from cursus.settings.table import SETTINGS, ConfigError


@pytest.mark.parametrize(
    ("text", "hours"),
    [("720", 720), ("720h", 720), ("30 Days", 720), ("4W", 672), ("-1", -1), ("-1d", -24)],
)
def test_hours_days_and_weeks_are_accepted(text, hours):
    assert values.from_text(SETTINGS["log_retention_hours"], text) == hours


@pytest.mark.parametrize("text", ["60m", "3600s", "1.000h", "1.500d", "1y", "9" * 20 + "w"])
def test_an_ambiguous_or_huge_time_is_refused(text):
    with pytest.raises(ConfigError, match="not a whole number of hours"):
        values.from_text(SETTINGS["log_retention_hours"], text)
