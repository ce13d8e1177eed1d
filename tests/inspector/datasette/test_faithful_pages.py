"""Pages show the evidence as it is: payloads, orphans, damaged offsets and numbers of records."""

import html
import re
import shutil

import pytest
from support import database_help as help_
from support.browse_help import Site

from inspect_db import load
from inspect_db.datasette import filters

HOME = "/-/cursus/b"
SOURCE = "small-healthy"


def words(page):
    """The text of a page as a reader sees it."""
    return " ".join(html.unescape(re.sub("<[^>]*>", "", page.replace("</td>", " | "))).split())


@pytest.fixture(scope="module")
def damaged(tmp_path_factory):
    """A site with an orphan and a damaged offset 2, and the number of records in that segment."""
    folder = tmp_path_factory.mktemp("damaged")
    logs = shutil.copytree(help_.log_dir(SOURCE), folder / "logs")
    shutil.copytree(logs / "orders", logs / "old-orders")
    segment = logs / "orders" / f"partition_0_segment_{0:020}.log"
    data, starts = bytearray(segment.read_bytes()), [0]
    while starts[-1] < len(data):
        starts.append(starts[-1] + 4 + int.from_bytes(data[starts[-1] :][:4], "big"))
    data[starts[2] : starts[2] + 40] = b"\xff" * 40
    segment.write_bytes(data)
    load.build(str(logs), str(folder / "b.db"), load.BuildOptions(help_.FIXTURES[SOURCE].as_of))
    return Site({"b": folder / "b.db"}, {"b": logs}), len(starts) - 1


@pytest.mark.parametrize(
    ("payload", "shown"),
    [
        (
            '{"a":1e999,"a":12345678901234567890.10}',
            '{\n  "a": 1e999,\n  "a": 12345678901234567890.10\n}',
        ),
        ("[-0,1E2]", "[\n  -0,\n  1E2\n]"),
        ("[NaN]", "[NaN]"),
        ("[1] and more", "[1] and more"),
        pytest.param("[" * 9000, "[" * 9000, id="deep"),
    ],
)
def test_the_json_view_changes_only_white_space(payload, shown):
    assert html.unescape("\n".join(filters.split_payload_lines(payload))) == shown
    listed = filters.render_payload({"payload": payload, "payload_bytes": len(payload)}, "json")
    assert shown in html.unescape(str(listed))


@pytest.mark.parametrize("payload", ["x" * 65_536, "[" * 100 + "0," * 30_000 + "0" + "]" * 100])
def test_the_page_of_a_record_shows_all_of_the_payload_that_it_says(payload):
    assert list(filters.FILTERS["lines"](payload)) == [payload]


@pytest.mark.slow
def test_an_orphan_shows_its_files_first_and_only_the_advice_for_orphans(damaged):
    page = damaged[0].page(f"{HOME}/directory/old-orders")
    assert page.index("<h2>Files") < page.index("(an orphan)") < page.index("<details")
    assert "cursus replace" not in page  # the command that empties a directory
    below_the_answer = page.partition("<h2>Files")[2]
    assert below_the_answer.count("<code>record_identity_mismatch</code>") == 1
    assert "<details open" not in page
    assert "What to do:" in damaged[0].page(f"{HOME}/directory/orders")


def test_a_damaged_offset_is_named_on_the_page_of_the_next_record(damaged):
    def opened(offset, more=""):
        target = damaged[0].get(f"{HOME}/topic/orders/0/offset/{offset}").headers["location"]
        return words(damaged[0].page(target + more))

    assert "Record 3 of orders" in opened(2)
    for offset in (2, 3):
        assert "Offset 2 is damaged. This is the next readable record" in opened(offset)
    assert "next readable" not in opened(1)
    assert "next readable" not in opened(1, "?offset=0"), "offset 0 has a record"


@pytest.mark.slow
def test_unreachable_records_are_counted_apart_on_every_page(damaged):
    own, written = damaged
    apart = f"; {written - 3} more after damage"
    for path in ("inventory", "topic/orders/0"):
        assert f"0 to 1 | 2{apart} |" in words(own.page(f"{HOME}/{path}"))
    for path in ("", "topics", "topic/orders", "topic/orders/0/records", "directory/orders"):
        assert apart in words(own.page(f"{HOME}/{path}")), path
