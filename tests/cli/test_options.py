"""Every option of ``cursus`` takes effect or causes a message, and values can have units."""

import shlex

import click
import pytest

from cursus.cli import option_types, serve
from cursus.cli.target import resolve_target
from cursus.formats.recovery import expectations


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
    ],
)
def test_an_unusable_value_is_refused(broker, cursus, line, message):
    result = cursus(*shlex.split(line))
    assert (result.status, result.out) == (2, b"")
    assert message in result.err


def test_command_lines_that_produced_in_the_first_release_store_the_same_records(broker, cursus):
    line = rb'{"value":"a\nb","key":"k","partition":1}'
    for number, (options, message, stored) in enumerate(
        [
            ("--jsonl --whole", "--jsonl has no effect", b"|" + line),
            ("--whole --key-separator :", "--key-separator has no effect", b"|" + line),
            ("--jsonl --key-separator :", "--key-separator has no effect", b"k|a\nb"),
            ("--by-key", "--by-key has no effect", b"|" + line),
            ("--jsonl --by-key --partition 0", "--by-key has no effect", b"k|a\nb"),
            (r"--key-separator '\n'", "exactly as typed", line.replace(rb"\n", b"|")),
        ]
    ):
        topic = f"t{number}"
        cursus("topic", "create", topic, "--partitions", "2")
        sent = cursus("produce", topic, *shlex.split(options), stdin=line)
        assert (sent.status, sent.err.count("warning"), message in sent.err) == (0, 1, True)
        assert cursus("consume", topic, "--until", "end", "--format", "{key}|{value}").out == stored


def test_other_command_lines_of_the_first_release_work_with_a_warning(broker, cursus, tmp_path):
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"a\n")
    file = tmp_path / "expected.json"
    file.write_bytes(expectations.encode(expectations.Expectations(topics=(), groups=())))
    read = "consume t --until end"
    for line, message, out in [
        (read + " --format '${HOME}/{value}'", "no field {HOME}", b"${HOME}/a"),
        (read + " --format '{offset:5}{ value }{offset}'", "{ value }", b"{offset:5}{ value }0"),
        (read + " --jsonl --format x", "--format has no effect", b'{"value":"a"'),
        (read + " --count -1", "--count has no effect", b"a\n"),
        (read + " --group g --from yesterday", "--from yesterday has no effect", b"a\n"),
        (f"topic create --from {file} --partitions 2", "--partitions has no effect", b""),
        (f"group register g --from {file}", "the name g has no effect", b""),
        ("offset reset g --to 1 --partition 0 --partition 5 --execute", "--partition 5", b"topic"),
        ("perf produce t --count -1 --size -1", "--size cannot be negative", b""),
        ("perf commit t --group g --count -1", "--count cannot be negative", b""),
    ]:
        result = cursus(*shlex.split(line))
        assert (result.status, result.out[: len(out)], message in result.err) == (0, out, True), (
            line
        )
    assert cursus("offset", "get", "g", "--json").json[0]["offset"] == 1


def test_conflicting_connection_options_keep_the_safer_one(capsys):
    target = resolve_target(
        {"token": "t", "token_file": "none", "tls": False, "ca": "ca"},
        profile=None,
        timeout=1,
        environment={},
    )
    assert (target.token, target.tls, capsys.readouterr().err.count("no effect")) == ("t", True, 2)
    assert not resolve_target(
        {}, profile=None, timeout=1, environment={"CURSUS_TLS": "disabled"}
    ).tls
    assert "not encrypted" in capsys.readouterr().err
    with pytest.raises(click.ClickException, match="CURSUS_TLS"):
        resolve_target(
            {}, profile=None, timeout=1, environment={"CURSUS_TLS": "ture", "CURSUS_TOKEN": "t"}
        )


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
    sent = cursus("produce", "t", "--key-separator", r"\t", stdin=b"k\tv\nplain\nplain\n")
    assert (sent.status, sent.err.count("no key separator")) == (0, 1)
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
    for start in ("latest", "0", "-1"):
        again = cursus(*read, "g", "--from", start)
        assert (again.status, again.out, "cursus offset reset" in again.err) == (0, b"new\n", True)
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
