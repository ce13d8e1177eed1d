"""A broker is closed until its owner opens it."""

import pytest

from cursus.settings.load import load, load_to_predict
from cursus.settings.table import ConfigError

USERS = {"SASL_USERS": "ann:t0ken:*"}
CERTIFICATE = {"TLS_CERT_PATH": "broker.pem", "TLS_KEY_PATH": "broker.key"}
USERS_IN_FILE = "sasl_users: [{principal: ann, token: t0ken, permissions: [admin]}]\n"
CERTIFICATE_IN_FILE = "tls_cert_path: broker.pem\ntls_key_path: broker.key\n"


@pytest.fixture
def save(tmp_path):
    def saved(text):
        (tmp_path / "broker.yaml").write_text(text)
        return str(tmp_path / "broker.yaml")

    return saved


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "::1", "[::1]", "localhost"])
def test_a_loopback_address_needs_no_users(host):
    assert not load({"host": host}).config.enable_sasl


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "0", "10.0.0.1", "localhost.example"])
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


def test_an_empty_host_is_not_every_interface(save):
    for sources in (
        {"options": {"host": ""}, "environment": USERS},
        {"environment": USERS | {"BROKER_HOST": " "}},
        {"environment": USERS, "file": save('host: ""')},
    ):
        with pytest.raises(ConfigError, match=r"'' is not allowed; .*0\.0\.0\.0"):
            load(**sources)


@pytest.mark.parametrize(
    ("text", "switch"),
    [
        ("sasl_users:", "enable_sasl"),
        ("sasl_users: []", "enable_sasl"),
        ("tls_cert_path:\ntls_key_path:", "use_tls"),
        ('tls_key_path: ""', "use_tls"),
    ],
)
def test_empty_users_or_an_empty_certificate_need_their_switch(text, switch, save):
    with pytest.raises(ConfigError, match=f"is empty.*`{switch}: false`"):
        load(file=save(text))
    assert load(environment=USERS | CERTIFICATE, file=save(text)).explicit[switch]
    assert not load(file=save(f"{text}\n{switch}: false")).explicit[switch]


def test_a_certificate_from_unset_shell_variables_is_refused(save):
    options = {"tls_cert_path": "", "tls_key_path": ""}
    with pytest.raises(ConfigError, match=r"tls_cert_path is empty \(option --tls-cert\)"):
        load(options)
    with pytest.raises(ConfigError, match="leave out the option") as raised:
        load(options, file=save(CERTIFICATE_IN_FILE))
    assert "copy of the file" not in str(raised.value)


@pytest.mark.parametrize(
    "blank",
    [{"SASL_USERS": ","}, {"SASL_USERS": " "}, {"TLS_CERT_PATH": " ", "TLS_KEY_PATH": "\n"}],
)
def test_a_blank_variable_erases_nothing(blank, save):
    with pytest.raises(ConfigError, match=f"variable {min(blank)}: the value is blank"):
        load(environment=blank, file=save(USERS_IN_FILE + CERTIFICATE_IN_FILE))


def test_users_and_a_certificate_apply_unless_their_switch_is_off(save):
    config = load(environment=USERS | CERTIFICATE).config
    assert (config.enable_sasl, config.use_tls) == (True, True)
    off = {"ENABLE_SASL": "false", "USE_TLS": "false"}
    file = save(USERS_IN_FILE + CERTIFICATE_IN_FILE + "enable_sasl: false\nuse_tls: false")
    for loaded in (
        load(environment=USERS | CERTIFICATE | off),
        load(file=file),
        load({"use_tls": "false"}, off, file),
    ):
        assert (loaded.config.enable_sasl, loaded.config.use_tls) == (False, False)


@pytest.mark.parametrize(
    ("options", "environment", "text", "says"),
    [
        ({}, {"ENABLE_SASL": "0"}, USERS_IN_FILE, "ENABLE_SASL says false.*file .* sasl_users"),
        ({}, USERS | {"ENABLE_SASL": "0"}, USERS_IN_FILE, "ENABLE_SASL says false.*file "),
        ({"enable_sasl": "0"}, {}, USERS_IN_FILE, "--enable-sasl says false.*file .* sasl_users"),
        ({}, {"USE_TLS": "0"}, CERTIFICATE_IN_FILE, "USE_TLS says false.*file .* tls_cert_path"),
        ({"use_tls": "0"}, {}, CERTIFICATE_IN_FILE, "--tls says false.*file .* tls_cert_path"),
        ({}, USERS, "enable_sasl: false", "file .* says false.*SASL_USERS sets sasl_users"),
        ({"use_tls": "0"}, CERTIFICATE, "{}", "--tls says false.*TLS_CERT_PATH sets"),
    ],
)
def test_no_source_turns_off_what_another_one_turns_on(options, environment, text, says, save):
    with pytest.raises(ConfigError, match=says) as raised:
        load(options, environment, save(text))
    assert "t0ken" not in str(raised.value)


@pytest.mark.parametrize(
    ("options", "environment", "text", "advice"),
    [
        ({}, {"ENABLE_SASL": "0"}, "", "make the variable ENABLE_SASL empty"),
        ({}, {"ENABLE_SASL": "0"}, "enable_sasl: 1", "make the variable ENABLE_SASL empty"),
        ({"enable_sasl": "0"}, {}, "enable_sasl: 1", "leave out the option"),
        ({"enable_sasl": "1"}, {}, "enable_sasl: 0", "use a copy of the file without enable_sasl"),
        ({}, {"BROKER_HOST": "::"}, "host: localhost", "make the variable BROKER_HOST empty"),
        ({"host": "::1"}, {"BROKER_HOST": "::"}, "", "make the variable BROKER_HOST empty"),
    ],
)
def test_the_advice_on_a_conflict_keeps_the_broker_closed(options, environment, text, advice, save):
    with pytest.raises(ConfigError) as raised:
        load(options, environment, save(USERS_IN_FILE + text))
    assert f". To keep the protection, {advice}. To give it up, " in str(raised.value)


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


def test_a_variable_can_turn_on_what_the_file_turns_off(save):
    file = save(USERS_IN_FILE + CERTIFICATE_IN_FILE + "enable_sasl: false\nuse_tls: false")
    config = load(environment={"ENABLE_SASL": "true", "USE_TLS": "true"}, file=file).config
    assert (config.enable_sasl, config.use_tls) == (True, True)


@pytest.mark.parametrize(("in_file", "variable"), [("10.0.0.1", "127.0.0.1"), ("::", "10.0.0.1")])
def test_a_variable_can_narrow_the_address(in_file, variable, save):
    loaded = load(environment=USERS | {"BROKER_HOST": variable}, file=save(f"host: '{in_file}'"))
    assert loaded.config.host == variable


def test_a_tool_stops_only_for_a_setting_that_it_uses(save):
    file = save("host: 0.0.0.0\nlog_dirs: /data\nmax_topics: 5")
    loaded = load_to_predict(file, uses=["max_topics"])
    assert loaded.config.max_topics == 5
    misspelt, reachable, result = loaded.warnings
    assert misspelt == f"{file}: log_dirs is not a setting; did you mean log_dir?"
    assert reachable.startswith("other machines can reach")
    assert result.endswith("only its valid settings are used")
    with pytest.raises(ConfigError, match="did you mean log_dir"):
        load_to_predict(file, uses=["log_dir"])
