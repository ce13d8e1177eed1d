"""Every page names the parameters that had no effect, and none of our own links has one."""

import html
import re
from urllib.parse import parse_qs, urlsplit

import pytest
from support import database_help as help_
from support.browse_help import Site

HOME = "/-/cursus/a"


@pytest.fixture(scope="module")
def site():
    return Site(
        {"a": help_.database_of("shop-killed")},
        {"a": help_.log_dir("shop-killed")},
    )


@pytest.mark.parametrize(
    ("page", "query", "ignored"),
    [
        ("topic/orders/records", "offset=3", ["offset"]),
        ("topic/orders/records", "where=a&value=1&where=b&value=2", ["where=a", "value=1"]),
        ("topic/orders/records", "where=a", ["where=a"]),
        ("topic/orders/records", "field=a&field=b&key=k&key=k&text=&_trace=1", []),
        ("topic/orders/0/records", "position=9", ["position=9"]),
        ("topic/orders/0", "q=a", ["q"]),
        ("topics", "%3Cb%3E%0A%FF=1", ["<b>\n\udcff"]),
    ],
)
def test_a_note_names_what_had_no_effect(site, page, query, ignored):
    notes = site.json(f"{HOME}/{page}.json?{query}")["notes"]
    assert re.findall('"([^"]*)" had no effect', " ".join(notes)) == ignored
    text = site.page(f"{HOME}/{page}?{query}")
    assert (text.count("had no effect"), "<b>" in text) == (len(ignored), False)


@pytest.mark.slow
def test_each_page_notes_a_stray_parameter_and_none_from_our_links_or_forms(site):
    waiting, seen = [HOME, f"{HOME}/verdict.json"], set()
    while waiting:
        url = urlsplit(waiting.pop())
        kind = re.sub(
            r"/(topic|group|directory|transaction|aggregate|at|findings)/[^/.]+|\d+",
            r"\1",
            url.path,
        )
        if (shape := (kind, *sorted(parse_qs(url.query)))) in seen or len(shape) > 4:
            continue
        seen.add(shape)
        response = site.get(f"{url.path}?{url.query}&stray=1")
        if response.status_code == 404:
            continue
        assert "stray" not in url.query
        assert response.headers["cursus-note"].startswith('"stray" had no effect'), url
        takes = set(re.findall(r"\w+", response.headers["cursus-note"].partition("takes")[2]))
        for form in re.findall('<form method="get".*?</form>', response.text, re.DOTALL):
            assert set(re.findall(' name="([^"]*)"', form)) <= takes, url
        links = list(map(html.unescape, re.findall(f'href="({HOME}[^"#]*)', response.text)))
        assert not links or response.text.count("had no effect") == 1, url
        for link in map(urlsplit, links):
            assert link.path != url.path or parse_qs(link.query).keys() <= takes, link
        waiting += [link for link in links if ".json?" not in link]
    assert len(seen) > 50
