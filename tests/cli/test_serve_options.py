"""``cursus serve`` uses the value of each option, or rejects the command line."""

import shlex

import pytest

from cursus.cli import serve
from cursus.settings.table import SETTINGS

NEED_A_VALUE = ["--config"] + [
    it.flag for it in SETTINGS.values() if it.flag and not isinstance(it.default, bool)
]


@pytest.fixture
def started(monkeypatch, tmp_path):
    """The configurations with which a broker would have started."""
    configs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(serve.logs, "set_up", lambda *_: None)
    monkeypatch.setattr(serve.process, "run", lambda loaded, *_: configs.append(loaded.config))
    return configs


@pytest.mark.parametrize("rest", [[], ["--enable-idempotence"]], ids=["last", "before another"])
def test_every_option_but_a_boolean_needs_a_value(cursus, started, rest):
    for option in NEED_A_VALUE:
        result = cursus("serve", option, *rest)
        assert (option, result.status, started) == (option, 2, [])
        assert f"Option '{option}' requires an argument" in result.err


@pytest.mark.parametrize(
    "rest", ["--port 1", "--port=1", "-port=1", "-tls", "--misspelt", "-h", "--", "--log-dir d"]
)
def test_another_option_is_not_a_value(cursus, started, rest):
    result = cursus("serve", "--log-dir", *rest.split())
    assert (result.status, started) == (2, [])
    assert "Option '--log-dir' requires an argument, but " in result.err


@pytest.mark.parametrize("option", ["--log-dir", "--config"])
@pytest.mark.parametrize("value", [" ''", "=", " ' '"])
def test_an_empty_path_is_rejected(cursus, started, option, value):
    result = cursus("serve", *shlex.split(option + value))
    assert (result.status, started) == (2, [])
    assert f"the path after {option} is empty; is a variable not set?" in result.err


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--retention-hours -1", {"log_retention_hours": -1}),
        ("--retention-hours=-1 --port 1", {"log_retention_hours": -1, "broker_port": 1}),
        ("--retention-bytes -1", {"log_retention_bytes": -1}),
        ("--log-dir=-data", {"log_dir": "-data"}),
        ("--log-dir=--port --port 1", {"log_dir": "--port", "broker_port": 1}),
        ("--log-dir -", {"log_dir": "-"}),
        ("--config -a.yaml", {"log_dir": "from-file"}),
        ("--tls=no --tls-cert=", {"use_tls": False, "tls_cert_path": ""}),
        ("--enable-idempotence", {"enable_idempotence": True}),
        ("--enable-idempotence --port 1", {"enable_idempotence": True, "broker_port": 1}),
        ("--exporter false", {"enable_exporter": False}),
        ("--exporter=no", {"enable_exporter": False}),
    ],
)
def test_a_value_reaches_its_setting(cursus, started, tmp_path, line, expected):
    (tmp_path / "-a.yaml").write_text("log_dir: from-file")
    with pytest.raises(SystemExit):
        cursus("serve", *shlex.split(line))
    (config,) = started
    assert {key: getattr(config, key) for key in expected} == expected
