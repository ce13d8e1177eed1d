"""Over a simulated year, the engine's memory and disk use must stop growing."""

from statistics import mean

import pytest

from campaigns.simulation.year import Year

#: Steady growth would give a factor of 3.5. The journal shrinks only now and then.
MAX_GROWTH = {"memory": 1.05, "files": 1.1, "bytes": 1.4, "journal": 2.5}


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.full_size) for seed in range(1, 6))]
)
def test_a_year_with_default_settings(tmp_path, monkeypatch, size, seed):
    year = Year(tmp_path, seed, monkeypatch)
    year.run(364, verdict_every=size(8, 1))
    for name, values in year.sizes.items():
        # The first weeks fill the logs. After that, only chance makes a difference.
        spring = [value for day, value in values if 35 <= day < 140]
        winter = [value for day, value in values if day >= 364 - 105]
        assert min(winter) < max(spring), (name, values)
        assert mean(winter) < MAX_GROWTH[name] * mean(spring), (name, values)
    year.run_upheavals()
