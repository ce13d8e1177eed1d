"""In a real browser, two clicks from the overview show who changed a topic, and when."""

import pytest
from playwright.sync_api import expect, sync_playwright
from support.browse_help import SERVE
from support.chromium import launch_chromium, needs_chromium
from support.operated_stores import write_operated_store
from support.served import environment_of, printed_address

pytestmark = needs_chromium


@pytest.mark.slow
def test_two_clicks_show_who_changed_a_topic(tmp_path):
    log_dir = write_operated_store(tmp_path / "shop")
    command = [*SERVE, log_dir, "--evidence", log_dir]
    with printed_address(command, environment_of("0.65")) as home, sync_playwright() as playwright:
        page = launch_chromium(playwright).new_page()
        for width in (1280, 360):
            page.set_viewport_size({"width": width, "height": 740})
            page.goto(home)
            page.locator("[aria-labelledby=topics]").get_by_role("link", name="orders").click()
            page.get_by_role("link", name="8 Sep 2026, 10:00:00").first.click()
            row = page.locator(".operations tr", has_text="Topic changed")
            expect(row).to_be_in_viewport()
            assert " ".join(row.inner_text().split()) == (
                "8 Sep 2026, 10:00:00 Topic changed 10.0.0.9 (not logged in) "
                "retention_hours: 168 → 1"
            )
            assert page.evaluate("document.documentElement.scrollWidth") <= width
