"""Configurations and profiles as people type them are obeyed, or refused with the cause."""

import click
import pytest

from cursus.broker.settings import Settings
from cursus.cli.target import Target, resolve_target
from cursus.server.network.socket_server import build_storage_settings
from cursus.settings.load import load
from cursus.settings.table import Config, ConfigError, StaticGroup

USER = "sasl_users:\n  - principal: ann\n    token: %s\n    permissions: [admin]\n"
ALIASES = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(12))


@pytest.fixture
def load_text(tmp_path):
    def loaded(text, options=None, **environment):
        file = tmp_path / ("broker.json" if text.startswith("{") else "broker.yaml")
        file.write_text(text)
        return load(options or {}, environment, str(file))

    return loaded


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("broker:\n  port: 1\n  log_dir: d\n", {"broker_port": 1, "log_dir": "d"}),
        ("broker: &b {log: {retention: {hours: 30d}}}", {"log_retention_hours": 720}),
        ("logRetentionHours: -1", {"log_retention_hours": -1}),
        ("log_retention_bytes: 1.073741824e+09", {"log_retention_bytes": 1 << 30}),
        ('{"log.retention.bytes": 9.007199254740993e15}', {"log_retention_bytes": 2**53 + 1}),
        ("max_topics: 010\nmax_partitions: 1_000", {"max_topics": 10, "max_partitions": 1000}),
        ("log_cleanup_policy: [Compact, delete]", {"log_cleanup_policy": "delete,compact"}),
        ("use_tls: no\ntls_cert_path:\nenabled_distribution: off\n---\n", {}),
        ("x-log-dir: &d /data\nlog_dir: *d", {"log_dir": "/data"}),
        ("disk: &d /data\nlog_dir: *d", {"log_dir": "/data"}),
        ("log_dir: 2026-01-01", {"log_dir": "2026-01-01"}),
        (
            "x: &x {log_retention_hours: 5, max_topics: 2}\ny: &y {max_topics: 3}\n"
            "broker: {<<: [*x, *y], log_retention_hours: 6}",
            {"log_retention_hours": 6, "max_topics": 2},
        ),
        ('{"distribution.advertised.host": "a"}', {"advertised_host": "a"}),
        (
            "static_consumer_groups:\n- name: 007\n  topics: [on, 010, 1.10, null]\n"
            "  topic_partitions: {010: 3}",
            {
                "static_consumer_groups": (
                    StaticGroup("007", ("on", "010", "1.10", "null"), {"010": 3}),
                )
            },
        ),
    ],
)
def test_a_file_means_what_was_typed(load_text, text, meant):
    loaded = load_text(text)
    assert (loaded.config, loaded.warnings) == (Config(**meant, max_stream_connections=984), ())


@pytest.mark.parametrize("token", ["0123", "1e5", "no", "12:30", "2026-13-45", "$ecret", "a${b}"])
def test_a_token_keeps_its_text(load_text, token):
    assert load_text(USER % token).config.sasl_users[0].token == token


@pytest.mark.parametrize("word", ["yes", "ON", "tRue", "1"])
def test_logins_and_tls_are_switched_on_by_every_spelling(load_text, word):
    text = USER % "t" + "tls: {cert_path: c, key_path: k}\n"
    for loaded in (
        load_text(text, ENABLE_SASL=word, USE_TLS=word),
        load_text(text, {"enable_sasl": word, "use_tls": word}),
        load_text(text + f"broker: {{enable_sasl: {word}, use_tls: '{word}'}}"),
    ):
        assert (loaded.config.enable_sasl, loaded.config.use_tls) == (True, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("log_cleanup_policy: compacted", "log_cleanup_policy: 'compacted' is not"),
        ("log_retention_hours: 0", "-1 for no time limit"),
        ("log_retention_hours: 1.000", "not a whole number"),
        ("log_retention_hours:", "log_retention_hours: the value is missing"),
        ("log_retention_check_interval_ms: -1", "set log_retention_hours to -1"),
        ("log_retention_ms: -1", "is not a setting; did you mean log_retention_hours"),
        ("log.retention.minutes: 5", "did you mean log_retention_hours"),
        ("port: 9000", "did you mean broker_port"),
        ("listeners: PLAINTEXT://:9092", "did you mean host"),
        ("max_topics:", "max_topics: the value is missing"),
        ("x: &x /data\nlog_dirs: *x", "log_dirs is not a setting"),
        ("log_dirs: &d /data\nbackup_series_dir: *d", "log_dirs is not .* mean log_dir"),
        ("tls_cert: a.pem", "did you mean tls_cert_path"),
        ("tls: {key: a.key}", "did you mean tls_key_path"),
        ("x: &x {colour: blue}\nbroker: *x", "broker.colour is not a setting"),
        ("static_consumer_groups: [{name: g, topic: a}]", "topic is not one of name, topics"),
        (USER % "t" + "    permission: [admin]", "permission is not one of"),
        ("tls: {token:s3cret}", "a key has no value"),
        ("enable_sals: true", "did you mean enable_sasl"),
        ("cursus: {enable_sasl: true}", "cursus.enable_sasl is not .* mean enable_sasl"),
        ("broker:\n- enable_sasl: true", "broker: settings by name"),
        ("broker:\n  enable_sasl:true", "broker: settings by name"),
        ("use_tls: no\nbroker: {use_tls: yes}", "set twice"),
        ('{"distribution.enabled": true}', "distribution_not_supported"),
        ("static_consumer_groups: [{topic_partitions: {a: three}}]", "'a': 'three' is not a"),
        ("storage_min_free_percent: nan", "not a number"),
        ("max_topics: 1e999999999", "too large"),
        ("host: localhost:9000", "without a port"),
        ("broker_port: 9080", "both 9080"),
        ("a: 1\n---\nb: 1", "second document"),
        ("broker:\n\tlog_dir: a", "line 2, column 1.*tabs"),
        ("a: &a [*a]", "nested too deeply"),
        pytest.param(ALIASES, "more than 200,000 values", id="aliases"),
        *((USER % f"{sign}s3cret", "line 3, column 12") for sign in "@*!%`\"'"),
        (USER % "t" + "    enable_sasl: true", "enable_sasl is a setting of the broker"),
        ("host:\u00a0a\nlog_dir: b", "no-break space in line 1"),
        ("```yaml\nlog_dir: b\n```", "Markdown fence"),
        (USER % "#s3cret", "no token"),
        (USER % "[s3cret]", "token: a single value"),
        ("sasl_users: [{principal: a, token: b,s3cret, permissions: [admin]}]", "comma"),
        ("sasl_users: [{principal: a, token: b, s3cret: x}]", "a key is not one of.*comma"),
        ("sasl_user:\n  ann:s3cret:admin: x", "sasl_user.ann:… is not a setting"),
        (USER % "${s3cret}", "token is a placeholder"),
        (USER % "'{{ s3cret }}'", "token is a placeholder"),
    ],
)
def test_a_file_is_refused_with_the_cause_and_without_its_token(load_text, text, cause):
    with pytest.raises(ConfigError, match=cause) as raised:
        load_text(text)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    "given",
    [
        *("ENABLE_SASL=ja", "USE_TLS=required", "ENABLE_DISTRIBUTION=true"),
        *("LOG_RETENTION_HOURS=1m", "LOG_RETENTION_BYTES=5G", "LOG_CLEANUP_POLICY=compacted"),
        *("SASL_USERS=ann:a:s3cret:admin", "SASL_USERS=ann:admin:s3cret"),
        *("SASL_USERS=ann:${s3cret}:admin", "SASL_USERS=ann:$(s3cret):admin"),
    ],
)
def test_a_guarding_variable_is_never_ignored(given):
    name, value = given.split("=")
    with pytest.raises(ConfigError, match=name) as raised:
        load(environment={name: value})
    assert "s3cret" not in str(raised.value)


def test_an_option_is_refused_with_every_source_that_it_contradicts(load_text):
    text = "enable_sasl: no\nlog_dir: original"
    with pytest.raises(ConfigError, match=r"--enable-sasl says true, but the file .* says false"):
        load_text(text, {"enable_sasl": "true"})
    with pytest.raises(ConfigError, match=r"'copy'.*LOG_DIR says 'third' and .* says 'original'"):
        load_text(text, {"log_dir": "copy"}, LOG_DIR="third")
    with pytest.raises(ConfigError, match="sasl_users: the option") as raised:
        load_text(text, {"sasl_users": "a:s3cret:admin"}, SASL_USERS="b:s3cret:admin")
    assert "s3cret" not in str(raised.value)
    assert load_text(text, {"log_dir": "./original/", "enable_sasl": "false"})
    assert load_text(text, {"log_dir": "copy"}, LOG_DIR="copy").config.log_dir == "copy"


def test_a_reload_needs_no_working_directory(tmp_path, monkeypatch):
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path / "run")
    (tmp_path / "run").rmdir()
    loaded = load({"log_dir": "../data"}, {"LOG_DIR": "../data"})
    assert loaded.config.log_dir == "../data"


@pytest.mark.parametrize("text", ["", "# The broker\n", "---\n", "broker:\n"])
def test_a_file_without_settings_is_refused(load_text, text):
    with pytest.raises(ConfigError, match="the file has no settings"):
        load_text(text)
    assert load_text("{}").explicit == {}


def test_the_storage_gets_no_default_that_deletes(load_text):
    assert (
        build_storage_settings(load_text("log_retention_hours: -1").config).log.log_retention_hours
        == -1
    )
    with pytest.raises(ValueError, match="compacted"):
        Settings.from_settings({"log_cleanup_policy": "compacted"})


@pytest.mark.parametrize(
    ("environment", "address"),
    [
        ({}, ("localhost", 9000)),
        ({"BROKER_HOST": "a"}, ("a", 9000)),
        ({"BROKER_HOST": "a", "ADVERTISED_HOST": "b", "ADVERTISED_BROKER_PORT": "1"}, ("b", 1)),
        ({"ADVERTISED_HOST": "b", "ADVERTISED_CLIENT_HOST": "c"}, ("c", 9000)),
    ],
)
def test_the_advertised_address(environment, address):
    assert load({"enable_sasl": "false"}, environment).config.advertised_address == address


def test_a_tilde_is_home_unless_data_is_stored_under_that_name(load_text, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.chdir(tmp_path)
    assert load_text("log_dir: ~/data").config.log_dir == "/home/ann/data"
    (tmp_path / "~" / "data").mkdir(parents=True)
    assert load_text("log_dir: ~/data").config.log_dir == "~/data"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_as_windows_saves_them(tmp_path, encoding):
    def save_file(name, text, encoding=encoding):
        (tmp_path / name).write_text(text, encoding, newline="\r\n")
        (tmp_path / name).chmod(0o600)
        return str(tmp_path / name)

    assert load(file=save_file("a.yaml", "log_dir: bücher\n")).config.log_dir == "bücher"
    assert load(file=save_file("A.JSON", '{\n\t"log.dir": "bücher"}')).config.log_dir == "bücher"
    token = save_file("token", "0123\n", "utf-8-sig")
    text = f"2026:\n  broker: a:1\n  principal: 007\n  tls: 'On'\n  token_file: {token}\n"
    found = resolve_target({}, "2026", 1, {"CURSUS_CONFIG": save_file("profiles.yaml", text)})
    assert found == Target("a:1", "007", "0123", True, "", 1)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (b"p:\n  token: @s3cret", "line 2, column 10"),
        (b"p: {token: a,s3cret}", "a key without a value"),
        (b"p: {tls: required}", "tls: 'required' is neither"),
        (b"p: {brokr: a}", "'brokr' is not one of"),
        (b"p:\nbroker: a", "indent"),
        (b"q: {}", "no profile 'p'"),
        (b"p: {principal: \xe4}", "UTF-8"),
    ],
)
def test_a_bad_profile_is_refused_with_the_cause(tmp_path, text, cause):
    (tmp_path / "p.yaml").write_bytes(text)
    with pytest.raises(click.ClickException, match=cause) as raised:
        resolve_target({}, "p", 1, {"CURSUS_CONFIG": str(tmp_path / "p.yaml")})
    assert "s3cret" not in raised.value.message


def test_a_client_never_drops_tls_silently():
    assert resolve_target({}, None, 1, {"CURSUS_TLS": "on"}).tls
    with pytest.raises(click.ClickException, match="CURSUS_TLS"):
        resolve_target({}, None, 1, {"CURSUS_TLS": "required"})
