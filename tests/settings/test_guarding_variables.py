"""A variable that clearly means a setting is never ignored."""

import pytest

from cursus.settings.load import load
from cursus.settings.table import ConfigError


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
        ("LOG_DIRS", "/data", "LOG_DIR"),
        ("CURSUS_LOG_DIR", "/data", "LOG_DIR"),
        ("CONSUMER_SESSION_TIMEOUT_MS", "1", "CONSUMER_SESSION_TIMEOUT"),
        ("BROKER_BIND_ADDRESS", "127.0.0.1", "BROKER_HOST"),
        ("DISTRIBUTION_ENABLED", "true", "no cluster mode"),
    ],
)
def test_it_is_refused_with_the_right_name(name, value, meant):
    with pytest.raises(ConfigError, match=f"{name}.*{meant}"):
        load(environment={name: value})


def test_variables_of_other_programs_are_left_alone():
    names = """
        CURSUS_TLS CURSUS_BROKER SSL_CERT_FILE AUTH_SERVICE_PORT KAFKA_LOG_RETENTION_HOURS HOST
        REDIS_TLS_ENABLED RETENTION_DAYS LOG_LEVEL LOGNAME BROKER_SERVICE_HOST MONITORING_PORT
    """
    loaded = load(environment=dict.fromkeys(names.split(), "1"))
    assert (loaded.explicit, loaded.warnings) == ({}, ())


def test_the_links_of_kubernetes_services_are_left_alone():
    names = ("BROKER_PORT", "CURSUS_BROKER_PORT", "EXPORTER_PORT", "LOG_RETENTION_PORT")
    loaded = load(environment=dict.fromkeys(names, "tcp://10.0.0.1:80"))
    assert (loaded.explicit, loaded.warnings) == ({}, ())
