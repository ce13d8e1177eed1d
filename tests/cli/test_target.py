"""A command that cannot connect or log in names the missing setting."""

from pathlib import Path

import pytest
from cli.conftest import Cursus
from server.running import RunningBroker
from support.certificates import certificate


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
        result = cursus(*command, "--profile", "p")
        assert result.status == 2
        assert missing in result.err
        assert "s3cret" not in result.err


@pytest.mark.slow
def test_each_refusal_of_a_protected_broker_names_the_next_option(cursus, tmp_path):
    pem, key = certificate(tmp_path, "localhost")
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text("s3cret")
    settings = {"tls_cert_path": str(pem), "tls_key_path": str(key), "sasl_users": "ann:s3cret:*"}
    with RunningBroker(tmp_path / "logs", use_tls="true", enable_sasl="true", **settings) as broker:
        words = ["--broker", f"localhost:{broker.port}"]
        for hint, more in (
            ("add --tls", ["--tls"]),
            ("add --ca FILE", ["--ca", str(pem)]),
            ("add --principal and --token-file", ["--principal", "ann", f"--token-file={token}"]),
        ):
            result = cursus("topic", "list", *words)
            assert (result.status, result.err.count("\n")) == (1, 1)
            assert hint in result.err
            if "--ca" not in words:  # a broker answers a ping without a login
                assert hint in cursus("ping", *words).err
            words += more
        assert cursus("topic", "list", *words).status == 0


@pytest.mark.parametrize("text", ["s3cret\r\n\x1a", "s3cret\n# production\n", "s3cret two"])
def test_a_token_that_cannot_be_sent_is_not_printed(broker, cursus, tmp_path, text):
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(text)
    for command in (["ping"], ["topic", "list"]):
        result = cursus(*command, "--principal", "ann", f"--token-file={token}")
        assert result.status == 1
        assert "s3cret" not in result.err
        assert "the principal or the token contains whitespace" in result.err
