"""``cursus produce`` with files that an editor has saved."""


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
