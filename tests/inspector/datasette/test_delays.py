"""The pages show when a group passed a record, and which group has never read a partition."""

import re

import pytest
from support.browse_help import Site
from support.growing_stores import Store

from cursus.formats.record import Record
from inspect_db.pages.consumers import delays

pytestmark = pytest.mark.slow


def text_of(html):
    return " ".join(re.sub("<[^>]*>", " ", html).split())


def read_section(site, path, name):
    return text_of(site.page(f"/-/cursus/a{path}").split(f'<h2 id="{name}">')[1].split("<h2")[0])


def write_three_days(folder):
    """Each day has three records. ``billing`` is fast, then slow, and then it stops."""
    store = Store()
    store.add_topic("orders", 1)
    store.register("billing", "orders", 1)
    for day, waits in enumerate([(4, 9, 29), (59, 7199, 599), (4, None, None)]):
        for number, wait in enumerate(waits):
            store.append("orders", 0, Record())
            if wait:
                store.second += wait
                store.commit("billing", "orders", [3 * day + number + 1])
        store.second += 86_400
    store.register("late", "orders", 1, [5])
    store.register("mailer", "orders", 1)
    return store.build(folder)


def test_the_pages_show_the_delay_of_a_record_and_of_each_day(tmp_path):
    site = Site({"a": write_three_days(tmp_path)})
    ((file_id, position),) = site.rows(
        "a", "select file_id, position from records where topic = 'orders' and record_offset = 4"
    )
    assert read_section(site, f"/record/{file_id}/{position}", "passed") == (
        "When each group passed it Group Passed (UTC) Delay Commit mailer not passed – – "
        "billing 9 Sep 2026, 10:01:46 2 hours epoch 1, revision 5 "
        "late 11 Sep 2026, 10:11:52 not read: the group started after it epoch 1"
    )
    assert (
        "2026-09-10 5 s at least 5 s 2 not passed yet 2026-09-09 10 min 2 h 2026-09-08 10 s 30 s"
    ) in read_section(site, "/group/billing", "delays")
    assert "2026-09-09 – – 1 not passed yet 2 skipped" in read_section(
        site, "/group/late", "delays"
    )


def test_a_busy_day_is_estimated_from_a_sample_with_its_last_record(tmp_path, monkeypatch):
    monkeypatch.setattr(delays, "MAX_SAMPLE", 3)
    text = read_section(Site({"a": write_three_days(tmp_path)}), "/group/billing", "delays")
    assert "2026-09-10 – – some not passed yet 2026-09-09 about 10 min at least 10 min" in text


@pytest.mark.parametrize(
    ("partitions", "expected"),
    [
        (1, "routing is registered without 1 partition, and does not receive the 40 records there"),
        (2, "routing has not moved in orders / 1"),
    ],
)
def test_the_overview_names_an_unread_partition_before_retired_groups(
    partitions, expected, tmp_path
):
    store = Store()
    store.add_topic("orders", 2)
    for group in ("retired-1", "retired-2", "routing"):
        store.register(group, "orders", partitions)
    store.register("leader", "orders", 2)
    for offset in range(1, 41):
        store.second += 60
        for partition in (0, 1):
            store.append("orders", partition, Record())
        store.commit("leader", "orders", [offset, offset])
        for group in ("routing", "retired-1", "retired-2")[: 3 if offset < 4 else 1]:
            store.commit(group, "orders", [offset])
    page = Site({"a": store.build(tmp_path)}).page("/-/cursus/a")
    text = text_of(page.split("<h1")[1].split("Largest topics")[0])
    assert re.findall(r"routing|retired-\d", text) == ["routing", "retired-1", "retired-2"]
    assert expected in text
