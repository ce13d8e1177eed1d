"""Every option of ``cursus`` takes effect or is refused, and values can have units."""

import shlex

import pytest

from cursus.cli import option_types, serve
from cursus.cli.target import resolve_target


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("consume t --from yesterday", "or a time like 2026-09-15"),
        ("topic create t --retention-hours 90min", "not a whole number of hours"),
        ("topic create t --retention-hours 60M", "12h or 7d"),
        ("topic create t --retention-hours 1GB", "12h or 7d"),
        ("topic create t --retention-bytes 1G", "1GiB"),
        ("topic create t --retention-bytes 1,5GB", "1GiB"),
        ("offset reset g --to 1 --from-group h", "--from-group"),
        ("ping --timeout 0", "more than 0"),
        ("ping --timeout nan", "more than 0"),
        ("ping --timeout soon", "500ms"),
        ("perf produce t --size 1TB", "--size"),
        ("perf produce t --size -1", "--size"),
        ("perf produce t --count -1", "--count"),
        ("perf commit t --group g --count -1", "--count"),
        ("consume t --count -1", "--count"),
        ("consume t --group g --from yesterday", "or a time like 2026-09-15"),
        ("consume t --format {valeu}", "no field {valeu}"),
        ("consume t --format {offset:5}", "no field {offset:5}"),
        (r"produce t --key-separator '\n'", "cannot have a line feed"),
    ],
)
def test_an_unusable_value_is_refused(broker, cursus, line, message):
    result = cursus(*shlex.split(line))
    assert (result.status, result.out) == (2, b"")
    assert message in result.err


def test_the_advice_for_a_brace_and_a_backslash_works(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    assert cursus("produce", "t", "--key-separator", r"\\n", stdin=rb"k\nv").status == 0
    shown = cursus("consume", "t", "--until", "end", "--format", r"$\{HOME}/{key}/{value}")
    assert shown.out == b"${HOME}/k/v"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("consume t --partition 0 --partition 5 --until end", "--partition 5: t has no such"),
        ("consume t --from 2", "partition 1, which is at offset 0. Choose partitions with"),
        ("consume t --from 4 --until end", "partition 0, which is at offset 3. To wait for new"),
        ("offset reset g --to 1 --partition 0 --partition 5 --execute", "t partition 5"),
        ("perf commit t --group g --count 4", "Pass at most 3,"),
    ],
)
def test_a_position_that_the_topic_lacks_is_refused(broker, cursus, line, message):
    cursus("topic", "create", "t", "--partitions", "2")
    cursus("produce", "t", "--partition", "0", stdin=b"a\nb\nc\n")
    cursus("group", "register", "g", "t")
    result = cursus(*line.split())
    assert (result.status, result.out) == (1, b"")
    assert message in result.err
    assert cursus("offset", "get", "g", "--json").json[0]["offset"] == 0


def test_a_refused_count_of_commits_creates_no_group(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    result = cursus("perf", "commit", "t", "--group", "new")
    assert (result.status, "Pass at most 0," in result.err) == (1, True)
    assert b"new" not in cursus("group", "list").out


def test_a_read_to_the_end_leaves_out_partitions_that_end_before_its_offset(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "2")
    cursus("produce", "t", "--partition", "0", stdin=b"a\nb\nc\n")
    cursus("produce", "t", "--partition", "1", stdin=b"d\n")
    assert cursus("consume", "t", "--from", "2", "--until", "end") == (0, b"c\n", "")


@pytest.mark.parametrize(
    ("variables", "profile", "message"),
    [
        ("CURSUS_TLS=ture", "{tls: no}", "CURSUS_TLS: "),
        ("CURSUS_TLS=no CURSUS_CA=ca", "{tls: no}", "CURSUS_TLS and CURSUS_CA contradict"),
        ("CURSUS_TOKEN=t CURSUS_TOKEN_FILE=f", "{tls: no}", "CURSUS_TOKEN and CURSUS_TOKEN_FILE"),
        ("", "{tls: no, ca: ca}", "tls and ca contradict each other in profile 'p'"),
        ("", "{token: t, token_file: f}", "token and token_file contradict each other"),
    ],
)
def test_connection_settings_of_one_source_must_agree(
    broker, cursus, monkeypatch, tmp_path, variables, profile, message
):
    (tmp_path / "profiles.yaml").write_text(f"p: {profile}")
    monkeypatch.setenv("CURSUS_CONFIG", str(tmp_path / "profiles.yaml"))
    for assignment in variables.split():
        monkeypatch.setenv(*assignment.split("="))
    result = cursus("ping", "--profile", "p")
    assert (result.status, message in result.err) == (2, True)


def test_a_contradiction_that_is_overridden_does_not_count(tmp_path):
    (tmp_path / "profiles.yaml").write_text("p: {token: t, token_file: f, tls: no, ca: ca}")
    (token_file := tmp_path / "token").write_text("chosen")
    token_file.chmod(0o600)
    environment = {
        "CURSUS_CONFIG": str(tmp_path / "profiles.yaml"),
        "CURSUS_TOKEN": "t",
        "CURSUS_TOKEN_FILE": "f",
    }
    options = {"token_file": str(token_file), "tls": False}
    target = resolve_target(options, profile="p", timeout=1, environment=environment)
    assert (target.token, target.tls) == ("chosen", False)


@pytest.mark.parametrize(
    ("options", "environment", "tls", "ca"),
    [
        ({"tls": False}, {"CURSUS_CA": "ca"}, False, ""),
        ({"tls": True}, {"CURSUS_CA": "ca"}, True, "ca"),
        ({"ca": "ca"}, {"CURSUS_TLS": "no"}, True, "ca"),
        ({}, {"CURSUS_CA": "ca", "CURSUS_TLS": ""}, True, "ca"),
    ],
)
def test_an_option_for_encryption_overrides_the_environment(options, environment, tls, ca):
    target = resolve_target(options, profile=None, timeout=1, environment=environment)
    assert (target.tls, target.ca) == (tls, ca)


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (option_types.HOURS, "7d", 168),
        (option_types.HOURS, "1.5 Days", 36),
        (option_types.HOURS, "120m", 2),
        (option_types.HOURS, "-1", -1),
        (option_types.BYTES, "1GB", 1_000_000_000),
        (option_types.BYTES, "1.5 gib", 1_610_612_736),
        (option_types.BYTES, "9007199254740993", 9_007_199_254_740_993),
        (option_types.SECONDS, "5s", 5),
        (option_types.SECONDS, "250ms", 0.25),
        (option_types.SECONDS, "0.1", 0.1),
    ],
)
def test_units(kind, text, value):
    assert kind.convert(text, None, None) == value


def test_units_in_the_options_of_the_broker(cursus, monkeypatch, tmp_path):
    started = []
    monkeypatch.setattr(serve.logs, "set_up", lambda *_: None)
    monkeypatch.setattr(serve.process, "run", lambda loaded, *_: started.append(loaded.config))
    words = "--retention-bytes 1GB --segment-size 64MiB --transaction-timeout-ms 5s"
    with pytest.raises(SystemExit):
        cursus("serve", "--log-dir", str(tmp_path), "--retention-hours", "7d", *words.split())
    (config,) = started
    assert (config.log_retention_bytes, config.log_segment_bytes) == (1_000_000_000, 67_108_864)
    assert (config.transaction_timeout_ms, config.log_retention_hours) == (5000, 168)


def test_a_long_timeout_is_not_taken_for_milliseconds(broker, cursus):
    assert cursus("ping", "--timeout", "500min").status == 0


def test_a_topic_as_people_type_it(broker, cursus):
    words = "--retention-hours 7d --retention-bytes 1GB --timeout 50s --read-acl 'a, b,'"
    words += " --write-acl a --cleanup-policy 'delete, compact' --json"
    created = cursus("topic", "create", "t", *shlex.split(words))
    assert (created.json["retention_hours"], created.json["retention_bytes"]) == (
        168,
        1_000_000_000,
    )
    assert (created.json["read_acl"], created.json["cleanup_policy"]) == (
        ["a", "b"],
        "delete,compact",
    )
    assert (created.json["auth_policy"], created.err) == ("acl", "")


def test_keys_and_formats(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    sent = cursus("produce", "t", "--key-separator", r"\t", stdin=b"k\tv\n\tplain\n\tplain\n")
    assert (sent.status, sent.err) == (0, "")
    cursus("produce", "t", "--key-separator", r"\x1f", stdin=b"l\x1fw\n")
    line = b'{"key":"old","partition":7,"value":"x"}\n'
    assert cursus("produce", "t", "--jsonl", "--key", "K", stdin=line).status == 0
    shown = cursus("consume", "t", "--until", "end", "--format", r'{"{key}":"{value}"}\{a}\0')
    assert shown.out.split(b"{a}\0") == [
        *(b'{"k":"v"}', b'{"":"plain"}', b'{"":"plain"}', b'{"l":"w"}', b'{"K":"x"}', b"")
    ]


def test_where_a_group_starts(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"old\n")
    read = ("consume", "t", "--until", "end", "--group")
    created = "Created group g, which stays until its topic is deleted or truncated.\n"
    assert cursus(*read, "g", "--from", "latest") == (0, b"", created)
    cursus("produce", "t", stdin=b"new\n")
    again = cursus(*read, "g", "--from", "latest")
    assert again == (0, b"new\n", "Group g exists, so it continues at its committed offsets.\n")
    assert cursus(*read, "g").out == b"new\n"
    resumed = cursus(*read, "g", "--from", "earliest")
    assert (resumed.status, resumed.out, "committed offsets" in resumed.err) == (0, b"new\n", True)
    for _ in range(2):
        assert cursus(*read, "h", "--from", "earliest").out == b"old\nnew\n"


def test_the_option_for_a_token_overrides_the_environment(tmp_path):
    secret = tmp_path / "token"
    secret.write_text("from-file\n")
    secret.chmod(0o600)
    target = resolve_target(
        {"token_file": str(secret)}, profile=None, timeout=1, environment={"CURSUS_TOKEN": "other"}
    )
    assert target.token == "from-file"
