"""The charts in a real browser: captions are short, and nothing crosses a label."""

import re

import pytest
from playwright.sync_api import sync_playwright
from support import database_help
from support.browse_help import Site
from support.chromium import launch_chromium, needs_chromium
from support.restored_stores import HourlyStore

import inspect_db

pytestmark = needs_chromium
LONG = "warehouse-management-export"
PATHS = (
    *("a/topic/orders", "a/topic/orders?since=2026-09-11T20:00:00Z&until=2026-09-11T20:00:59Z"),
    *("a/group/billing", "a/group/billing?axis=commits", "a/group/retired", "a/group/again"),
    *("a/topic/orders/0", "a/timeline", "b/group/dispatch", "b/topic/shipments"),
)
#: Lists each label that leaves its figure, or touches another label or a line.
CROSSINGS = """figure => {
    const select = it => [...figure.querySelectorAll(it)].filter(it => it.getClientRects().length);
    const labels = select("text").map(it => [it.textContent, it.getBoundingClientRect()]);
    const frame = figure.getBoundingClientRect(), found = [];
    const shapes = select("line, circle, rect:not(.band), path").flatMap(shape => {
        if (shape.tagName !== "path") return [shape.getBoundingClientRect()];
        return Array.from({length: 201}, (_, step) => {
            const point = shape.getPointAtLength(shape.getTotalLength() * step / 200);
            const {x, y} = point.matrixTransform(shape.getScreenCTM());
            return new DOMRect(x, y, 0, 0);
        });
    });
    const touch = (a, b) =>
        a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    for (const [text, box] of labels) {
        if (box.left < frame.left || box.right > frame.right) found.push([text, "the edge"]);
        if (shapes.some(it => touch(box, it))) found.push([text, "a line"]);
        for (const [other, it] of labels) {
            if (it !== box && touch(box, it)) found.push([text, other]);
        }
    }
    return found;
}"""


def write_crowded_store(log_dir):
    """Every kind of mark, and most of them close together."""
    store, wide = HourlyStore(log_dir), {"partitions": 9}
    groups = ("billing", LONG, "mail", "again")
    with store.running() as storage:
        store.work(range(1, 10), *groups, **wide)
        for partition in range(storage.topics["__consumer_offsets"].partitions):
            storage.partition("__consumer_offsets", partition).roll()
            storage.compact("__consumer_offsets", partition)
        store.work(range(10, 15), *groups, **wide)
        storage.truncate_topic("orders", 1)
        store.work(range(15, 20), *groups, **wide)
    with store.running(times=False):
        store.work(range(20, 25), *groups, **wide)
    with store.running() as storage:
        store.work(range(25, 60), *groups, "retired", **wide)
        storage.delete_group("again")
        store.work(range(60, 70), "again", **wide)
        store.work([*range(70, 75), *range(82, 86), *range(95, 120)], *groups, **wide)
    store.record_restores((None, 0.5), (72.25, 72.5), (None, 78), (85, 95), (119.5, 130))


@pytest.mark.slow
def test_captions_are_short_and_nothing_crosses_a_label(tmp_path):
    write_crowded_store(tmp_path / "data")
    inspect_db.build(tmp_path / "data", tmp_path / "a.db", jobs=1)
    site = Site({"a": tmp_path / "a.db", "b": database_help.database_of("offset-goes-backwards")})
    pages = {path: site.page(f"/-/cursus/{path}") for path in PATHS}
    keys = re.findall('class="key ([^"]*)" aria', pages[PATHS[0]])
    assert keys == [
        *("series log", "log-end", "idle", "outage", "restore", "series silence", "late"),
        *("series gap", "new-epoch", "restart"),
    ]
    styles = "".join(map(site.page, re.findall('"stylesheet" href="([^"]*)"', pages[PATHS[0]])))
    faults = []
    with sync_playwright() as playwright:
        page = launch_chromium(playwright).new_page()
        for path, text in pages.items():
            page.set_content(f"{re.sub('<link[^>]*>', '', text)}<style>{styles}</style>")
            words = [it for it in page.inner_text("figcaption").split() if it != "/"]
            assert len(words) <= 40, (path, words)
            for width in (1400, 1080, 900, 600, 360):
                page.set_viewport_size({"width": width, "height": 900})
                faults += ((path, width, *it) for it in page.locator("figure").evaluate(CROSSINGS))
    assert faults == []
