"""The database and the pages of transactions name those that have lost records."""

from support.browse_help import Site, site
from support.database_help import database_of

DAMAGED = "damaged-missing-segment"


def test_the_list_and_the_page_of_an_id_show_its_loss():
    pages = site(DAMAGED)
    listed = pages.json(f"/-/cursus/{DAMAGED}/transactions.json")
    certain = [
        it["transactional_id"] for it in listed["incomplete"] if it["certainty"] == "certain"
    ]
    assert certain == ["batch-0", "batch-1", "batch-1", "batch-2", "batch-3"]
    assert listed["incomplete_unknown"]
    one = pages.json(f"/-/cursus/{DAMAGED}/transaction/batch-0.json")
    assert {it["transactional_id"] for it in one["incomplete"]} == {"batch-0"}
    assert "Surviving offsets" in pages.page(f"/-/cursus/{DAMAGED}/transaction/batch-0")
    verdict = pages.json(f"/-/cursus/{DAMAGED}/verdict.json")
    assert verdict["incomplete_transactions"][0] == one["incomplete"][0]


def test_a_healthy_directory_has_none():
    assert (
        site("small-healthy").rows("small-healthy", "select * from incomplete_transactions") == []
    )


def test_a_user_who_may_not_view_the_table_keeps_the_pages():
    denied = {"databases": {"db": {"tables": {"incomplete_transactions": {"allow": False}}}}}
    pages = Site({"db": database_of(DAMAGED)}, metadata=denied)
    assert "incomplete" not in pages.json("/-/cursus/db/transactions.json")
    assert pages.json("/-/cursus/db/transaction/batch-0.json")["staged"]
    (entry,) = pages.json("/-/cursus/db/verdict.json")["incomplete_transactions"]
    assert entry["certainty"] == "unknown"
