"""Half a login is refused with the name of the missing setting."""

from __future__ import annotations

from pathlib import Path

import pytest
from cli.conftest import Cursus
from server.running import RunningBroker


@pytest.mark.parametrize(
    ("profile", "missing"),
    [
        ("{principal: shop}", "set token or token_file"),
        ("{principal: shop, token: ''}", "set token or token_file"),
        ("{principal: shop, token_file: empty}", "the token is empty"),
        ("{token: s3cret}", "set principal"),
        ("{principal: '', token: s3cret}", "set principal"),
    ],
)
def test_half_a_login(
    broker: RunningBroker,
    cursus: Cursus,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    profile: str,
    missing: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CURSUS_CONFIG", "profiles.yaml")
    Path("empty").touch(0o600)
    Path("profiles.yaml").write_text(f"p: {profile}")
    for command in (["ping"], ["topic", "list"]):
        found = cursus(*command, "--profile", "p")
        assert found.status == 1
        assert missing in found.err
        assert "s3cret" not in found.err
