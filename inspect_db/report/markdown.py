"""Format a report as Markdown, and read it again. It has no hidden copy of anything::

    # Report on `ticket.tar.gz`

    - SHA-256 of the archive: `9f86…`       the facts

    Which groups are there?                 the comments, which no check can confirm

    ```sql
    select group_name, epoch from group_lives;
    ```

    | `group_name` | `epoch` |
    | ------------ | ------- |
    | `billing`    | 3       |

    > 1 row                                 the remarks

    > Note: `…`

Text from the evidence is always a code span, in which Markdown interprets nothing. Comments are
escaped so that they can neither imitate nor hide a result, and ``parse_report`` accepts no others.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from cursus.console.display import safe_text, unescape_text
from cursus.console.table import measure_columns
from cursus.console.terminal import format_quantity, pad_to_width
from inspect_db.failure import Failure
from inspect_db.fixtures.queries import QueryRows
from inspect_db.report.questions import Question
from inspect_db.values import SqlValue

_SPAN: Final = r"(?<!`)`[^`\n]+`(?!`)"
_MARKUP: Final = r"[\\`<>|\[~&*$]|(?<![^\W_])_|_(?![^\W_])|^[-=](?=[-= ]*$)"
#: This line ends the facts, so that no text can pass for one.
_CAVEAT: Final = (
    "`inspect-db report SOURCE --check REPORT.md` confirms the hashes above, and the rows and "
    "notes below each statement. It cannot confirm any other text."
)
_HEAD: Final = re.compile(
    r"\s*# Report on (?P<title>`.+`)\n+(?P<facts>(?:- [^:`\n]+: `.+`\n)+)\n+(?=`inspect-db report )"
)
_BLOCK: Final = re.compile(
    r"(?P<fence>`{3,}+)sql\n(?P<statement>(?:(?! *(?P=fence)).*\n)+)(?P=fence)\n+"
    r"(?P<columns>\|.*\|)\n\|[-:| ]+\|\n(?P<rows>(?:\|.*\|\n)*)(?P<remarks>(?:\n+>.*)+)\n(?!.)"
    rf"|(?![ \t])(?P<text>(?:{_SPAN}|\\.|[^\\`<>|\[~\n])*+)\n"
)


@dataclass(frozen=True, slots=True)
class Section:
    """A question with its result. ``remarks`` are the lines below the table."""

    question: Question
    result: QueryRows
    remarks: list[str]


@dataclass(frozen=True, slots=True)
class Report:
    """``facts`` identify the evidence, the version and the options. A ``str`` is a line of text."""

    title: str
    facts: dict[str, str]
    body: list[Section | str]


def list_remarks(result: QueryRows) -> list[str]:
    """Return the number of rows and the notes, as Markdown."""
    count = format_quantity(len(result.rows), "row")
    return [f"> {count}", *(f"> Note: {_format_text(note)}" for note in result.notes)]


def format_report(report: Report) -> str:
    """Return the Markdown."""
    lines = [f"# Report on {_format_text(report.title)}", ""]
    lines += [f"- {name}: {_format_text(value)}" for name, value in report.facts.items()]
    for item in ["", _CAVEAT, "", *report.body, ""]:
        new = [_format_comment(item)] if isinstance(item, str) else [*_format_section(item)]
        lines += new if new[0] or lines[-1] else new[1:]  # one blank line is enough
    return "\n".join(lines)


def _format_comment(line: str) -> str:
    """Keep only headings, lists and code spans as markup."""
    text = safe_text(line.expandtabs().strip())
    return re.sub(rf"({_SPAN})|\\\\|{_MARKUP}", lambda it: it[1] or f"\\{it[0][0]}", text)


def _format_section(section: Section) -> Iterator[str]:
    statement, result = section.question.statement, section.result
    fence = _choose_backticks(statement, 3)
    yield from ("", f"{fence}sql", *map(str.rstrip, statement.split("\n")), fence, "")
    head, *rows = ([_format_cell(it) for it in row] for row in (result.columns, *result.rows))
    # One long value must not pad all other rows.
    widths = [min(max(width, 3), 40) for width in measure_columns(head, rows)]
    for cells in (head, ["-" * width for width in widths], *rows):
        yield f"| {' | '.join(map(pad_to_width, cells, widths))} |"
    for remark in section.remarks:
        yield from ("", remark)
    yield ""


def _format_cell(value: SqlValue) -> str:
    if isinstance(value, str):
        return _format_text(value).replace("|", r"\x7c")  # it would end a cell even in a code span
    return "null" if value is None else repr(value)


def _format_text(text: str) -> str:
    text = safe_text(text)
    marks, space = _choose_backticks(text, 1), " " * ("`" in text)
    return f"{marks}{space}{text}{space}{marks}" if text else '""'


def _choose_backticks(text: str, least: int) -> str:
    return "`" * max([least, *(len(run) + 1 for run in re.findall("`+", text))])


def parse_report(text: str) -> Report:
    """Read a report without its comments. Raises :class:`Failure`."""
    text = "".join(f"{line.rstrip()}\n" for line in text.split("\n"))
    if not (head := _HEAD.match(text)):
        raise Failure("it does not begin as a report of `inspect-db report` does")
    sections: list[Section | str] = []
    position, line = head.end(), 1
    try:
        pairs = [it[2:].split(": ", 1) for it in head["facts"].split("\n")[:-1]]
        facts = {name: _parse_text(value) for name, value in pairs}
        if len(facts) < len(pairs):
            raise ValueError
        line += head[0].count("\n")
        while position < len(text):
            if not (block := _BLOCK.match(text, position)):
                raise ValueError
            if block["fence"]:
                sections.append(_parse_section(block, line + 1))
            position, line = block.end(), line + block[0].count("\n")
        return Report(_parse_text(head["title"]), facts, sections)
    except ValueError:
        raise Failure(f"the part from line {line} on is edited, or of a later version") from None


def _parse_section(block: re.Match[str], line: int) -> Section:
    columns = [_parse_text(it.strip()) for it in block["columns"].split("|")[1:-1]]
    rows = [
        [_parse_cell(it.strip()) for it in row.split("|")[1:-1]]
        for row in block["rows"].split("\n")[:-1]
    ]
    if any(len(row) != len(columns) for row in rows):
        raise ValueError
    remarks = list(filter(None, block["remarks"].split("\n")))
    return Section(Question(line, block["statement"].strip()), QueryRows(columns, rows), remarks)


def _parse_cell(cell: str) -> SqlValue:
    if cell.startswith(("`", '"')):
        return _parse_text(cell)
    if cell == "null":
        return None
    number = int(cell) if cell.lstrip("-").isdigit() else float(cell)
    if repr(number) != cell:
        raise ValueError
    return number


def _parse_text(span: str) -> str:
    text = "" if span == '""' else unescape_text(span.strip("`").strip(" "))
    # Another spelling of the same text could look different to a reader.
    if span not in {_format_text(text), _format_cell(text)}:
        raise ValueError
    return text
