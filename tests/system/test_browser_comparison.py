"""The comparison with a backup in a real browser, also if it takes longer than a request waits."""

import re
import signal
import subprocess
import sys

import pytest
from playwright.sync_api import expect, sync_playwright
from support.browse_help import SERVE
from support.chromium import launch_chromium, needs_chromium
from support.replaced_logs import Story, write_story

import inspect_db

pytestmark = [pytest.mark.slow, needs_chromium]
#: ``inspect-db``, whose comparison does not begin before a line arrives on its standard input.
HELD_BACK = """
import sys
from inspect_db import diff
from inspect_db.cli.program import run
compare = diff.compare
diff.compare = lambda *arguments: sys.stdin.readline() and compare(*arguments)
sys.exit(run(sys.argv[1:]))
"""


def test_a_long_comparison_after_a_truncation_arrives_at_the_right_numbers(tmp_path):
    log_dir, backup = write_story(tmp_path, Story("truncate"))
    for folder in (log_dir, backup):
        inspect_db.build(folder, folder.with_suffix(".db"), jobs=1)
    command = [
        sys.executable,
        "-c",
        HELD_BACK,
        *SERVE[SERVE.index("serve") :],
        tmp_path / "logs.db",
    ]
    command += ["--compare-with", tmp_path / "backup.db", "--port", "0"]
    with (
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as server,
        sync_playwright() as playwright,
    ):
        try:
            address = re.search(r"http://127\.0\.0\.1:\d+/-/cursus", server.stderr.readline())[0]
            browser = launch_chromium(playwright)
            page = browser.new_page(java_script_enabled=False)
            page.goto(f"{address}/logs/")
            page.get_by_role("link", name="What changed since the backup?").first.click()
            main = page.locator("main")
            expect(main).to_contain_text("still running", timeout=60_000)
            assert not re.search(r"\d", main.inner_text())
            print(file=server.stdin, flush=True)
            expect(main).to_contain_text("Comparison with a backup", timeout=60_000)
            text = " ".join(main.inner_text().split())
            assert "New since the backup 40 application records and 1 committed offset" in text
            assert "Gone since the backup 100 application records and 1 committed offset" in text
            assert "orders/0 loses 40 records: offsets 0 to 39" in text
            assert "orders/0 gains 100 records: offsets 0 to 99" in text
            page.get_by_role("link", name="First record in the backup").first.click()
            expect(page).to_have_url(re.compile("/-/cursus/backup/"))
            browser.close()
        finally:
            server.send_signal(signal.SIGINT)
