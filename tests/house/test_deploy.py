"""The files in deploy/ are good: as far as a tool here can say."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

import cursus
from cursus.settings.load import load

ROOT = Path(__file__).resolve().parents[2]


def test_the_example_configuration_is_accepted() -> None:
    loaded = load(file=str(ROOT / "deploy" / "cursus.yaml"))
    assert loaded.config.log_dir == "/var/lib/cursus"
    assert not loaded.warnings


def test_commented_settings_are_accepted_too(tmp_path: Path) -> None:
    text = (ROOT / "deploy" / "cursus.yaml").read_text("utf-8")
    everything = re.sub(r"^# (?=\w+: |\w+:$|  )", "", text, flags=re.MULTILINE)
    (tmp_path / "all.yaml").write_text(everything)
    config = load(file=str(tmp_path / "all.yaml")).config
    assert config.enable_sasl
    assert config.use_tls


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd-analyze here")
def test_the_unit_is_accepted(tmp_path: Path) -> None:
    unit = (ROOT / "deploy" / "cursus.service").read_text("utf-8")
    (tmp_path / "cursus.service").write_text(unit.replace("/opt/cursus/bin/cursus", "/bin/true"))
    command = ["systemd-analyze", "verify", str(tmp_path / "cursus.service")]
    found = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (found.returncode, found.stderr) == (0, "")


def test_the_newest_entry_of_the_changelog_is_this_version() -> None:
    entries = re.findall(r"^## (\S+)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    assert entries[0] == cursus.__version__
