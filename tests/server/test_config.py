"""Where the value of a setting comes from, and what a bad configuration says."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from cursus.settings.load import load, to_redacted_json
from cursus.settings.table import SETTINGS, ConfigError, Setting

#: Two good texts for each kind of value, other than any default.
_TEXTS = {bool: ("true", "false"), int: ("7001", "7002"), float: ("0.25", "0.75")}
_SPECIAL = {
    "log_level": ("debug", "error"),
    "log_cleanup_policy": ("compact", "delete,compact"),
    "sasl_users": ("a:t:group", "b:t:admin"),
    "log_format": ("json", "text"),
    "host": ("10.0.0.1", "127.0.0.2"),
    "monitoring_host": ("10.0.0.1", "127.0.0.2"),
    "log_index_size_bytes": ("2000000", "3000000"),
}
#: What other settings depend on: times, numbers of connections, files and users.
PREREQUISITES = {
    "consumer_session_timeout_ms": "90000",
    "max_client_connections": "9000",
    "tls_cert_path": "certificate",
    "tls_key_path": "key",
    "sasl_users": "somebody:token:group",
}
SIMPLE = [s for s in SETTINGS.values() if s.key != "static_consumer_groups"]
#: The switches have stricter rules, which tests/settings/test_access.py covers.
OVERRIDABLE = [s for s in SIMPLE if s.key not in {"use_tls", "enable_sasl"}]


def sample_texts(setting: Setting) -> tuple[str, str]:
    return _SPECIAL.get(setting.key) or _TEXTS.get(type(setting.default), ("one", "two"))


def in_document(setting: Setting, text: str) -> Any:
    """A text as a configuration file has it."""
    if setting.key == "sasl_users":
        principal, token, permission = text.split(":")
        return [{"principal": principal, "token": token, "permissions": [permission]}]
    return yaml.safe_load(text) if type(setting.default) in _TEXTS else text


def load_value_and_source(key: str, **sources: Any) -> tuple[Any, str]:
    loaded = load(**sources)
    return getattr(loaded.config, key), loaded.sources[key]


@pytest.mark.parametrize("setting", OVERRIDABLE, ids=lambda setting: setting.key)
def test_a_variable_beats_the_file_and_an_option_must_agree(
    setting: Setting, tmp_path: Path
) -> None:
    prerequisites = {key: text for key, text in PREREQUISITES.items() if key != setting.key}
    first, second = sample_texts(setting)
    file = tmp_path / "broker.yaml"
    file.write_text(yaml.safe_dump({setting.key: in_document(setting, first)}))
    from_file = load_value_and_source(setting.key, options=prerequisites, file=str(file))
    assert from_file[1] == f"file {file}"
    option = {**prerequisites, setting.key: second}
    assert load_value_and_source(setting.key, options=option)[0] != from_file[0]
    with pytest.raises(ConfigError, match=f"^{setting.key}: the option .* but the file"):
        load(option, file=str(file))
    assert (
        load_value_and_source(setting.key, options={**option, setting.key: first}, file=str(file))
        == from_file
    )
    if setting.variable:
        found = load_value_and_source(
            setting.key,
            options=prerequisites,
            environment={setting.variable: second},
            file=str(file),
        )
        assert found[0] == load_value_and_source(setting.key, options=option)[0]
        assert found[1] == f"variable {setting.variable}"


@pytest.mark.parametrize("setting", SIMPLE, ids=lambda setting: setting.key)
def test_a_json_file_has_names_of_its_own(setting: Setting, tmp_path: Path) -> None:
    prerequisites = {key: text for key, text in PREREQUISITES.items() if key != setting.key}
    text = sample_texts(setting)[0]
    file = tmp_path / "broker.json"
    file.write_text(json.dumps({setting.json_key: in_document(setting, text)}))
    wanted = load_value_and_source(setting.key, options={**prerequisites, setting.key: text})[0]
    assert load_value_and_source(setting.key, options=prerequisites, file=str(file))[0] == wanted


@pytest.mark.parametrize(
    ("key", "text", "advice"),
    [
        ("broker_port", "0", "from 1 to 65535"),
        ("advertised_broker_port", "65536", "from 1 to 65535"),
        ("monitoring_host", "", "write an address"),
        ("log_dir", " ", "path of a directory"),
        ("log_segment_bytes", "1000", "at least 1024"),
        ("log_index_size_bytes", "65536", "at least 1048576"),
        ("log_segment_roll_ms", "-5", "0 for none"),
        ("log_min_cleanable_dirty_ratio", "1.5", "below 1"),
        ("log_level", "loud", "debug, info, warn, error"),
        ("producer_state_ttl_ms", "-1", "above 0"),
    ],
)
def test_an_unusable_value_is_refused_with_advice(key: str, text: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=f"is not allowed; .*{advice}"):
        load({key: text})


@pytest.mark.parametrize(
    ("key", "meant"),
    [("max_topics", 10_000), ("log_retention_bytes", -1), ("log_index_size_bytes", 10 << 20)],
)
def test_zero_selects_the_default_as_upstream(key: str, meant: int) -> None:
    loaded = load({key: "0"})
    assert (getattr(loaded.config, key), loaded.warnings) == (meant, ())


def test_the_heartbeat_check_is_shorter_than_the_session() -> None:
    config = load({"consumer_session_timeout_ms": "3000"}).config
    assert config.consumer_heartbeat_check_ms == 1500


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("log_dir: a\nlog_dir: b\n", "'log_dir' is repeated"),
        ("broker_port: many\n", "broker_port: 'many' is not a number"),
        ("enabled_distribution: true\n", "distribution_not_supported"),
        ("max_request_bytes: 5\nmax_inflight_request_bytes: 6\n", "is set twice"),
        ("use_tls: true\n", "tls_cert_path"),
        ("enable_sasl: true\n", "at least one user"),
        ("sasl_users: [{principal: a, token: secret}]\n", "'a' has no permissions"),
        ("sasl_users: [{principal: a, token: secret, permissions: [all]}]\n", "'all'"),
        ("- 1\n", "settings by name"),
        ("a: [\n", "broker.yaml"),
        ("log_level: 7\n", "between 0 and 3"),
    ],
)
def test_a_bad_file_is_refused_with_its_reason(text: str, says: str, tmp_path: Path) -> None:
    file = tmp_path / "broker.yaml"
    file.write_text(text)
    with pytest.raises(ConfigError) as raised:
        load(file=str(file))
    assert says in str(raised.value)
    assert "secret" not in str(raised.value)


def test_a_missing_file_is_refused() -> None:
    with pytest.raises(ConfigError, match="configured file /nowhere does not exist"):
        load(environment={"CONFIG_PATH": "/nowhere"})


def test_every_problem_is_reported_but_not_its_consequences(tmp_path: Path) -> None:
    file = tmp_path / "broker.yaml"
    file.write_text(
        "log.dirs: /data\ncolour: blue\nenable_sasl: true\nsasl_users: secret\nbroker: {port: 1}"
    )
    with pytest.raises(ConfigError) as raised:
        load({"broker_port": "2"}, {"STORAGE_MIN_FREE_BYTES": "1G"}, str(file))
    assert str(raised.value).replace(str(file), "F").split("\n- ") == [
        "there are 5 problems:",
        "F: log.dirs is not a setting; did you mean log_dir?",
        "F: colour is not a setting; remove it, or look up the name in docs/broker-reference.md",
        "F: sasl_users: a list is expected, such as [a, b]",
        "variable STORAGE_MIN_FREE_BYTES: '1G' is not a number; write it without separators or a "
        "unit",
        "broker_port: the option --port says 2, but the file F says 1. Make them agree, or leave "
        "out the option, or use a copy of the file without broker_port",
    ]


def test_the_keys_of_upstream_are_accepted(tmp_path: Path) -> None:
    ignored = {
        "raft_port": 2,
        "linger_ms": 5,
        "enable_gzip": False,
        "log_retention_time_enabled": True,
        "transaction_marker_offsets": [{"group": "g", "topic": "t"}],
    }
    used = {
        "broker_bind_address": "127.0.0.2",
        "static_consumer_groups": [{"name": "g", "consumer_count": 2}],
    }
    file = tmp_path / "broker.yaml"
    file.write_text(yaml.safe_dump(ignored | used, sort_keys=False))
    loaded = load(file=str(file))
    assert loaded.config.host == "127.0.0.2"
    assert loaded.warnings == tuple(f"{file}: {k} has no effect in this broker" for k in ignored)


def test_variables_without_effect_are_named() -> None:
    environment = {"LINGER_MS": "5", "DISK_FLUSH_BATCH": "50", "HOME": "/root"}
    assert load(environment=environment).warnings == (
        "DISK_FLUSH_BATCH has no effect in this broker",
        "LINGER_MS has no effect in this broker",
    )


def test_what_is_logged_has_no_token() -> None:
    users = {"SASL_USERS": "ann:t0ken:topic.read|group,bob:s3cret:*"}
    config = load(environment=users).config
    assert [user.token for user in config.sasl_users] == ["t0ken", "s3cret"]
    text = json.dumps(to_redacted_json(config))
    assert "t0ken" not in text
    assert "s3cret" not in text
    assert "[REDACTED]" in text
