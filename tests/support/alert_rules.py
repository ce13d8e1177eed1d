"""Evaluate deploy/alerts.yml with promtool, on the pages that a real broker has served."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

ALERTS = Path(__file__).resolve().parents[2] / "deploy" / "alerts.yml"
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is missing; Debian has it in prometheus"
)
#: The page of a scrape that has failed.
MISSED = ""


def join_pages(pages: Sequence[str], start: float = 0) -> dict[str, str]:
    """Return the series that Prometheus stores after it has scraped these pages in turn.

    The clock of promtool begins at 0, so times are moved back by ``start``, a Unix time.
    """
    # The disk of the test machine may really be almost full.
    used = set(re.findall(r"\bcursus_\w+", ALERTS.read_text("utf-8")))
    used.remove("cursus_storage_filesystem_free_bytes")
    series: dict[str, list[str]] = {}
    for number, page in enumerate(pages):
        for name, labels, text in re.findall(r"(?m)^(cursus_\w+)(?:\{(.*)\})? (\S+)$", page):
            if name in used:
                value = float(text)
                if value and name.endswith("_timestamp_seconds"):
                    value -= start
                key = f'{name}{{instance="a:9100",job="cursus",{labels}}}'
                series.setdefault(key, ["stale"] * len(pages))[number] = f"{value:f}"
    return {key: " ".join(values) for key, values in series.items()}


def run_promtool(
    tmp_path: Path,
    series: Mapping[str, str],
    interval: str = "1m",
    rules: Path = ALERTS,
    **checks: list[dict[str, Any]],
) -> None:
    """Run the rules once in each ``interval`` on ``series``, which have a value for each."""
    test = {
        "interval": interval,
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        **checks,
    }
    file = {"rule_files": [str(rules)], "evaluation_interval": interval, "tests": [test]}
    (tmp_path / "test.yml").write_text(json.dumps(file))
    words = ["promtool", "test", "rules", str(tmp_path / "test.yml")]
    found = subprocess.run(words, capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stdout + found.stderr


def expect(time: str, names: Iterable[str], during: str = "1s") -> dict[str, Any]:
    """The check that exactly these alerts have fired in the period before ``time``."""
    return expect_labels(time, ".*", "alertname", names, during)


def expect_labels(
    time: str, alert: str, label: str, values: Iterable[str], during: str = "1s"
) -> dict[str, Any]:
    """The check that an alert has fired with exactly these values of a label."""
    firing = f'ALERTS{{alertname=~"{alert}",alertstate="firing"}}'
    return {
        "expr": f"group by ({label}) (last_over_time({firing}[{during}]))",
        "eval_time": time,
        "exp_samples": [{"labels": f'{{{label}="{value}"}}', "value": 1} for value in values],
    }


def expect_timeline(changes: Mapping[int, str], minutes: int) -> list[dict[str, Any]]:
    """The checks for each minute. ``changes`` has the alerts that fire from a minute on."""
    checks, names = [], ""
    for minute in range(minutes):
        names = changes.get(minute, names)
        checks.append(expect(f"{minute}m", names.split()))
    return checks
