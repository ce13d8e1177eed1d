"""``cursus produce --jsonl`` with files that an editor has saved."""


def test_empty_lines_are_skipped_but_counted(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    text = '\r\n{"value":"Zo\u00eb"}\r\n\r\n{"value":"two"}\r\n\r\n{"value":3}\r\n'
    sent = cursus("produce", "t", "--jsonl", stdin=text.encode("utf-16"))
    assert sent.status == 1
    assert "line 6: Expected" in sent.err
    assert "the first that was not accepted is line 6" in sent.err
    assert cursus("consume", "t", "--until", "end").out.decode() == "Zo\u00eb\ntwo\n"
