"""A variable that clearly means a guard of data or access is never ignored."""

import pytest

from cursus.settings.load import load
from cursus.settings.table import ConfigError

LOGINS = {"ENABLE_SASL": "true", "SASL_USERS": "ann:t0ken:*"}


@pytest.mark.parametrize(
    ("name", "value", "meant"),
    [
        ("ENABLE_TLS", "true", "USE_TLS"),
        ("TLS_ENABLED", "required", "USE_TLS"),
        ("use_tls", "1", "USE_TLS"),
        ("CURSUS_USE_SSL", "on", "USE_TLS"),
        ("SASL_ENABLE", "yes", "ENABLE_SASL"),
        ("ENABLE_AUTH", "true", "ENABLE_SASL"),
        ("LOG_RETENTION_MS", "-1", "LOG_RETENTION_HOURS"),
        ("LOG_RETENTION_DAYS", "365", "LOG_RETENTION_HOURS"),
        ("RETENTION_HOURS", "720", "LOG_RETENTION_HOURS"),
        ("BROKER_LOG_RETENTION_HOURS", "720", "LOG_RETENTION_HOURS"),
        ("RETENTION_BYTES", "-1", "LOG_RETENTION_BYTES"),
        ("CLEANUP_POLICY", "compact", "LOG_CLEANUP_POLICY"),
        ("DISTRIBUTION_ENABLED", "true", "no cluster mode"),
    ],
)
def test_it_is_refused_with_the_right_name(name, value, meant):
    with pytest.raises(ConfigError, match=f"{name}.*{meant}"):
        load(environment={name: value})


@pytest.mark.parametrize(
    "environment",
    [
        {"ENABLE_TLS": "false"},
        {"SASL_ENABLED": "true", **LOGINS},
        {"LOG_RETENTION_MS": "-1", "LOG_RETENTION_HOURS": "-1"},
        {"CLEANUP_POLICY": "delete"},
        {"RETENTION_SERVICE_HOST": "10.0.0.1"},
        {"LOG_RETENTION_PORT": "tcp://10.0.0.1:80"},
        {"RETENTION_DAYS": "7"},
    ],
)
def test_it_gets_a_warning_if_it_is_harmless_or_vague(environment):
    name = next(iter(environment))
    assert load(environment=environment).warnings == (f"{name} has no effect in this broker",)


def test_variables_of_other_programs_are_left_alone():
    names = "CURSUS_TLS SSL_CERT_FILE AUTH_SERVICE_PORT KAFKA_LOG_RETENTION_MS REDIS_TLS_ENABLED"
    assert load(environment=dict.fromkeys(names.split(), "1")).warnings == ()
