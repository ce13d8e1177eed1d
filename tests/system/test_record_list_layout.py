"""A topic's list of records in a real browser: the records come first, and the folds work."""

import json
import re

import pytest
from playwright.sync_api import sync_playwright
from support.browse_help import Site
from support.chromium import launch_chromium, needs_chromium
from support.timed_stores import TimedStore

import inspect_db
from cursus.formats.record import Record

pytestmark = needs_chromium


def write_rides(log_dir, count=600):
    """Write rides with nested fields and a hot key. Every 50th has its price as a string."""
    store = TimedStore(log_dir)
    with store.running() as storage:
        storage.create_topic("rides", {"partitions": 3})
        for first in range(0, count, 50):
            store.second, records = first * 60, []
            for n in range(first, first + 50):
                ride = {"ride": f"r-{n:05}", "from": {"city": "Bern"}, "to": {"city": "Basel"}}
                ride |= {"price": {"cents": 50 if n % 50 else "50", "unit": "CHF"}, "paid": True}
                key = b"rider-%d" % (n % 4 and n % 97)
                records.append(Record(key=key, payload=json.dumps(ride).encode()))
            storage.publish("rides", first % 3, records)


@pytest.mark.slow
def test_the_first_record_is_on_the_first_screen(tmp_path):
    write_rides(tmp_path / "data")
    inspect_db.build(tmp_path / "data", tmp_path / "a.db", payload_bytes=999, jobs=1)
    site = Site({"a": tmp_path / "a.db"})
    plain, in_use = (
        site.page(f"/-/cursus/a/topic/rides/records{query}") for query in ("", "?key=rider-1")
    )
    styles = "".join(map(site.page, re.findall('"stylesheet" href="([^"]*)"', plain)))
    with sync_playwright() as playwright:
        page = launch_chromium(playwright).new_page()
        for width, bottom in ((1280, 400), (390, 664)):
            page.set_viewport_size({"width": width, "height": 664})
            page.set_content(f"{plain}<style>{styles}</style>")
            row = page.locator("tbody tr").first.bounding_box()
            assert row["y"] + row["height"] <= bottom
            assert page.evaluate("document.documentElement.scrollWidth") == width
            controls = page.locator("main :is(input, select, button):visible").all()
            assert [it.get_attribute("name") for it in controls] == ["text", "since", "until", None]
        page.set_content(in_use)
        assert page.get_by_label("Whole key").is_visible()
