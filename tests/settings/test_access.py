"""A broker is closed until its owner opens it."""

import pytest

from cursus.settings.load import load, load_to_predict
from cursus.settings.table import ConfigError

USERS = {"SASL_USERS": "ann:t0ken:*"}
CERTIFICATE = {"TLS_CERT_PATH": "broker.pem", "TLS_KEY_PATH": "broker.key"}


@pytest.fixture
def save(tmp_path):
    def saved(text):
        (tmp_path / "broker.yaml").write_text(text)
        return str(tmp_path / "broker.yaml")

    return saved


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "::1", "[::1]", "localhost"])
def test_a_loopback_address_needs_no_users(host):
    assert not load({"host": host}).config.enable_sasl


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "0", "10.0.0.1", "localhost.example"])
def test_another_address_needs_users_or_the_switch(host, save):
    with pytest.raises(ConfigError, match=r"sasl_users.*`enable_sasl: false`"):
        load({"host": host})
    assert load({"host": host}, USERS).config.enable_sasl
    for opened in (
        load({"host": host, "enable_sasl": "false"}),
        load({"host": host}, {"ENABLE_SASL": "false"}),
        load({"host": host}, file=save("enable_sasl: false")),
    ):
        assert (opened.config.enable_sasl, opened.config.monitoring_host) == (False, "127.0.0.1")


def test_an_empty_list_of_users_opens_nothing(save):
    with pytest.raises(ConfigError, match="other machines can reach"):
        load(file=save("host: 0.0.0.0\nsasl_users:"))


def test_users_and_a_certificate_apply_unless_their_switch_is_off():
    config = load(environment=USERS | CERTIFICATE).config
    assert (config.enable_sasl, config.use_tls) == (True, True)
    config = load({"enable_sasl": "false", "use_tls": "false"}, USERS | CERTIFICATE).config
    assert (config.enable_sasl, config.use_tls) == (False, False)


@pytest.mark.parametrize("name", CERTIFICATE)
def test_half_a_certificate_is_refused(name):
    with pytest.raises(ConfigError, match="needs both"):
        load(environment={name: "broker.pem"})


@pytest.mark.parametrize(
    ("text", "name", "value"),
    [
        ("host: 127.0.0.1", "BROKER_HOST", "0.0.0.0"),
        ("host: 10.0.0.1", "BROKER_HOST", "10.0.0.2"),
        ("monitoring_host: localhost", "MONITORING_HOST", "::"),
        ("enable_sasl: true", "ENABLE_SASL", "false"),
        ("use_tls: true", "USE_TLS", "false"),
    ],
)
def test_a_variable_never_opens_what_the_file_closes(text, name, value, save):
    environment, file = USERS | CERTIFICATE, save(text)
    with pytest.raises(ConfigError, match=f"{name} says '?{value}.*{text.split()[1]}"):
        load(environment=environment | {name: value}, file=file)
    assert load(environment=environment | {name: ""}, file=file)


@pytest.mark.parametrize(("in_file", "variable"), [("10.0.0.1", "127.0.0.1"), ("::", "10.0.0.1")])
def test_a_variable_can_narrow_the_address(in_file, variable, save):
    loaded = load(environment=USERS | {"BROKER_HOST": variable}, file=save(f"host: '{in_file}'"))
    assert loaded.config.host == variable


def test_a_tool_stops_only_for_a_setting_that_it_uses(save):
    file = save("host: 0.0.0.0\nlog_dirs: /data\nmax_topics: 5")
    loaded = load_to_predict(file, uses=["max_topics"])
    assert loaded.config.max_topics == 5
    assert "there are 2 problems" in loaded.warnings[0]
    with pytest.raises(ConfigError, match="did you mean log_dir"):
        load_to_predict(file, uses=["log_dir"])
