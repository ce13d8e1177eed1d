"""``cursus produce`` with files that an editor has saved."""

import re
import shlex
import subprocess


def test_empty_lines_are_skipped_but_counted(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    text = '\r\n{"value":"Zo\u00eb"}\r\n\r\n{"value":"two"}\r\n\r\n{"value":3}\r\n'
    sent = cursus("produce", "t", "--jsonl", stdin=text.encode("utf-8-sig"))
    assert sent.status == 1
    assert "line 6: Expected" in sent.err
    assert "the first record that the broker has not confirmed is line 6" in sent.err
    assert cursus("consume", "t", "--until", "end").out.decode() == "Zo\u00eb\ntwo\n"


def test_the_cr_of_windows_line_ends_is_kept_with_one_warning(broker, cursus):
    cursus("topic", "create", "notes", "--partitions", "1")
    sent = cursus("produce", "notes", "--key-separator", ":", stdin=b"a:1\nb:2\r\nc:3\r\n")
    assert sent.status == 0
    assert sent.err.count("warning") == 1
    assert "Windows line ends stays" in sent.err
    assert cursus("consume", "notes", "--until", "end").out == b"1\n2\r\n3\r\n"


def test_a_cr_that_is_no_line_end_of_a_value_gets_no_warning(broker, cursus):
    cursus("topic", "create", "notes", "--partitions", "1")
    assert cursus("produce", "notes", stdin=b"a\rb\n").err == ""
    assert cursus("produce", "notes", "--whole", stdin=b"c\r\n").err == ""
    assert cursus("produce", "notes", "--jsonl", stdin=b'{"value":"d"}\r\n').err == ""
    assert cursus("consume", "notes", "--until", "end").out == b"a\rb\nc\r\n\nd\n"


def test_a_line_without_the_separator_stops_the_command(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    produce = ("produce", "t", "--key-separator", ":")
    read = ("consume", "t", "--until", "end", "--format", "{key}={value} ")
    sent = cursus(*produce, stdin=b"a:1\n\n:2\nthree\nd:4\n")
    assert (sent.status, cursus(*read).out) == (1, b"a=1 =2 ")
    assert sent.err.splitlines() == [
        "error: line 4 has no key separator, and the lines before it were sent. To send the rest, "
        "pipe the input through `tail -n +4`, and add `--key KEY`, which gives that key to every "
        "line without the separator. To send a line without a key, begin it with the separator",
        "2 accepted, 0 unknown, and nothing else was stored; the first record that the broker has "
        "not confirmed is line 4",
    ]
    assert cursus(*produce, stdin=b":three\nd:4\n \n") == (0, b"", "")
    assert cursus(*read).out == b"a=1 =2 =three d=4 "


def test_a_fixed_key_is_for_the_lines_without_the_separator(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    sent = cursus("produce", "t", "--key-separator", " ", "--key", "K", stdin=b"a 1\ntwo\n")
    shown = cursus("consume", "t", "--until", "end", "--format", "{key}={value} ")
    assert (sent.status, shown.out) == (0, b"a=1 K=two ")


def test_the_advice_for_several_files_sends_the_rest(broker, cursus, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "first").write_text("a:1\nb:2")
    (tmp_path / "the second").write_text("c:3\nfour\ne:5\n")
    cursus("topic", "create", "t", "--partitions", "1")
    produce = ("produce", "t", "--key-separator", ":")
    sent = cursus(*produce, "-f", "first", "-f", "the second")
    assert set(re.findall(r"line (\d+)", sent.err)) == {"4"}
    command, option = re.findall("`(.*?)`", sent.err)
    rest = subprocess.check_output(shlex.split(command))
    assert cursus(*produce, *option.split(), stdin=rest).status == 0
    assert cursus("consume", "t", "--until", "end").out == b"1\n2\n3\nfour\n5\n"
