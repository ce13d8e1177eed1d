"""Every option of ``cursus`` takes effect or is refused, and values can have units."""

import shlex

import pytest

from cursus.cli import serve, typed
from cursus.cli.target import resolve


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("produce t --jsonl --whole", "--whole and --jsonl"),
        ("produce t --whole --key-separator :", "--key-separator"),
        ("produce t --jsonl --key-separator :", "--key-separator"),
        ("produce t --by-key", "--by-key needs --jsonl"),
        ("produce t --jsonl --by-key --partition 0", "--partition"),
        (r"produce t --key-separator '\n'", "line feed"),
        ("consume t --format '{payload}'", "no field {payload}; the fields are topic"),
        ("consume t --format '{offset:5}'", "no field {offset:5}"),
        ("consume t --format '{ value }'", "no field { value }"),
        ("consume t --jsonl --format '{value}'", "--jsonl and --format"),
        ("consume t --group g --from yesterday", "records have no time"),
        ("consume t --count -5", "--count"),
        ("topic create --from file --partitions 2", "--partitions cannot be used with --from"),
        ("topic create t --retention-hours 90min", "not a whole number of hours"),
        ("topic create t --retention-hours 60M", "12h or 7d"),
        ("topic create t --retention-hours 1GB", "12h or 7d"),
        ("topic create t --retention-bytes 1G", "1GiB"),
        ("topic create t --retention-bytes 1,5GB", "1GiB"),
        ("group register g --from file", "give a name and a topic"),
        ("offset reset g --to 1 --from-group h", "--from-group"),
        ("ping --timeout 0", "more than 0"),
        ("ping --timeout nan", "more than 0"),
        ("ping --timeout soon", "500ms"),
        ("ping --no-tls --ca ca.pem", "--no-tls"),
        ("perf produce t --size 1TB", "--size"),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(broker, cursus, line, named):
    found = cursus(*shlex.split(line))
    assert (found.status, found.out) == (2, b"")
    assert named in found.err


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (typed.HOURS, "7d", 168),
        (typed.HOURS, "1.5 Days", 36),
        (typed.HOURS, "120m", 2),
        (typed.HOURS, "-1", -1),
        (typed.BYTES, "1GB", 1_000_000_000),
        (typed.BYTES, "1.5 gib", 1_610_612_736),
        (typed.BYTES, "9007199254740993", 9_007_199_254_740_993),
        (typed.SECONDS, "5s", 5),
        (typed.SECONDS, "250ms", 0.25),
        (typed.SECONDS, "0.1", 0.1),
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
    words += " --cleanup-policy 'delete, compact' --json"
    made = cursus("topic", "create", "t", *shlex.split(words))
    assert (made.json["retention_hours"], made.json["retention_bytes"]) == (168, 1_000_000_000)
    assert (made.json["read_acl"], made.json["cleanup_policy"]) == (["a", "b"], "delete,compact")
    assert "use --auth-policy acl" in made.err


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
    assert cursus(*read, "g", "--from", "latest") == (0, b"", "")
    cursus("produce", "t", stdin=b"new\n")
    for start in ("latest", "0", "-1"):
        refused = cursus(*read, "g", "--from", start)
        assert (refused.status, "cursus offset reset" in refused.err) == (2, True)
    assert cursus(*read, "g").out == b"new\n"
    resumed = cursus(*read, "g", "--from", "earliest")
    assert (resumed.status, resumed.out, "committed offsets" in resumed.err) == (0, b"new\n", True)
    for _ in range(2):
        assert cursus(*read, "h", "--from", "earliest").out == b"old\nnew\n"


def test_the_option_for_a_token_overrides_the_environment(tmp_path):
    secret = tmp_path / "token"
    secret.write_text("from-file\n")
    secret.chmod(0o600)
    found = resolve({"token_file": str(secret)}, None, 1, {"CURSUS_TOKEN": "other"})
    assert found.token == "from-file"
