"""An unknown variable prevents the start only if ignoring it could open access or delete data."""

import pytest

from cursus.settings.load import load
from cursus.settings.table import ConfigError

LIMITS = {"LOG_RETENTION_HOURS": "24", "LOG_RETENTION_BYTES": "1000000"}
REACHABLE = {"BROKER_HOST": "0.0.0.0", "ENABLE_SASL": "false"}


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
        ("BROKER_BIND_ADDRESS", "127.0.0.1", "BROKER_HOST"),
        ("DISTRIBUTION_ENABLED", "true", "no cluster mode"),
        ("CURSUS_ENABLE_DISTRIBUTION", "true", "no cluster mode"),
        ("USE_DISTRIBUTION", "true", "no cluster mode"),
    ],
)
def test_it_is_refused_with_the_right_name(name, value, meant):
    with pytest.raises(ConfigError, match=f"{name}.*{meant}"):
        load(environment=LIMITS | REACHABLE | {name: value})


HARMLESS = """
    LOGDIR=/var/log LOG_DIRS=/data CURSUS_LOG_DIR=/data LOGFORMAT=x HEALTHCHECK_PORT=1
    BROKER_HOSTS=a,b SASL_USER=bob TRANSACTION_TIMEOUT=30 ENABLE_EXPORT=1 CURSUS_BROKER_HOST=a
    CURSUS_BROKER_PORT=1 USE_SSL=false AUTH_ENABLED=false TLS_ENABLED=false LOG_RETENTION_MS=-1
    CLEANUP_POLICY=delete BROKER_BIND_ADDRESS=127.0.0.1 RETENTION_DAYS=3 LOG_RETENTION_PERIOD=1
    ADVERTISED_PORT=1
"""


@pytest.mark.parametrize("given", HARMLESS.split())
def test_a_harmless_one_gets_a_warning(given):
    name, value = given.split("=")
    loaded = load(environment={name: value})
    (warning,) = loaded.warnings
    assert (loaded.explicit, warning.startswith(f"{name} has no effect")) == ({}, True)


def test_a_switch_is_harmless_if_the_protection_is_on():
    loaded = load(environment={"SASL_USERS": "ann:t0ken:*", "AUTH_ENABLED": "true"})
    assert loaded.warnings == (
        "AUTH_ENABLED has no effect in this broker; did you mean ENABLE_SASL?",
    )


def test_variables_of_other_programs_are_left_alone():
    names = """
        CURSUS_TLS CURSUS_BROKER SSL_CERT_FILE AUTH_SERVICE_PORT KAFKA_LOG_RETENTION_HOURS HOST
        REDIS_TLS_ENABLED LOG_LEVEL LOGNAME BROKER_SERVICE_HOST MONITORING_PORT CONFIG_PATHS
    """
    loaded = load(environment=dict.fromkeys(names.split(), "1"))
    assert (loaded.explicit, loaded.warnings) == ({}, ())


def test_the_links_of_kubernetes_services_are_left_alone():
    names = ("BROKER_PORT", "CURSUS_BROKER_PORT", "EXPORTER_PORT", "LOG_RETENTION_PORT")
    loaded = load(environment=dict.fromkeys(names, "tcp://10.0.0.1:80"))
    assert (loaded.explicit, loaded.warnings) == ({}, ())
