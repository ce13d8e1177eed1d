"""JSON lines and expectations, saved as editors and Windows save them."""

import io

import pytest

from cursus.formats.recovery import expectations, jsonl
from cursus.formats.recovery.expectations import Expectations, ExpectedGroup
from cursus.formats.recovery.jsonl import RecordLine

# U+2028 ends a line only for str.splitlines.
VALUE = "Zo\u00eb \u4e0a\u2028\U0001f600\ufeff"
LINE_ENDS = ["\n", "\r\n", "\r", "\r\r\n"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", LINE_ENDS)
def test_byte_order_marks_and_line_ends_change_no_record(encoding, end):
    text = f'{{"value":"{VALUE}"}}{end} {end}\ufeff{{"value":"a\\r\\n"}}{end}'
    found = list(jsonl.read(io.BytesIO(text.encode(encoding))))
    assert found == [RecordLine(VALUE), None, RecordLine("a\r\n")]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("text", ['{"value":"a"}\n', '\n{"value":"a"}\n'])
def test_lines_in_another_encoding_give_no_record(encoding, text):
    lines = jsonl.read(io.BytesIO(text.encode(encoding)))
    with pytest.raises(ValueError, match=r"^line [12]: .* save it as UTF-8$"):
        next(filter(None, lines))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", LINE_ENDS)
def test_encodings_and_line_ends_change_no_expectation(encoding, end):
    text = f'{{"groups":{end}[{{"group":"{VALUE}","topic":"p*"}}]}}{end}'
    wanted = Expectations(groups=(ExpectedGroup(VALUE, "p*"),))
    assert expectations.decode(text.encode(encoding)) == wanted


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b'{"value":"Zo\xeb"}', "save it as UTF-8"),
        ('{"value":"a"}'.encode("utf-16-le"), "save it as UTF-8"),
        (b'[{"value":"a"}]', "one whole JSON object"),
        (b'{\n"value":"a"}', "one whole JSON object"),
        (b'{"Value":"a"}', "unknown field `Value`"),
    ],
)
def test_a_wrong_line_is_named_with_its_cause(line, cause):
    with pytest.raises(ValueError, match=f"line 3.*{cause}"):
        list(jsonl.read(io.BytesIO(b'{"value":"a"}\n\n' + line)))


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "is empty"),
        (b'{"topics":[', "ends too early"),
        (b"{\n// none\n}", "line 2, column 1: not valid JSON"),
        (b'{"topics":[],}', "comma"),
        (b"{'topics':[]}", "double quotes"),
        (b'{"topics":[{"auth_policy":"acl","auth_policy":"open"}]}', 'values for "auth_policy"'),
        (b'{"groups":[{"group":"\xeb"}]}', "line 1: .* save it as UTF-8"),
        pytest.param(b"[" * 200_000, "nested too deeply", id="deep"),
    ],
)
def test_wrong_expectations_are_refused_with_their_cause(data, cause):
    with pytest.raises(ValueError, match=cause):
        expectations.decode(data)
