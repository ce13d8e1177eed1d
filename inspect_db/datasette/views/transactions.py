"""The views of transactions."""

from typing import Any

from inspect_db.datasette.responses import (
    Page,
)
from inspect_db.datasette.views.records import parse_payload_format
from inspect_db.pages import transactions
from inspect_db.sql.notes.table_limits import REWRITTEN_JOURNAL
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import Scope


def show_transactions(page: Page) -> Any:
    document = transactions.list_transactions(page.connection, page.list_options)
    earlier = (
        transactions.count_earlier_aborts(page.connection)
        if page.list_options.only == "aborted"
        else 0
    )
    if page.may_view_optional_tables:
        document |= transactions.list_incomplete(page.connection)
    return page.respond("transactions.html", document, earlier_aborts=earlier)


def show_transaction(page: Page) -> Any:
    name = page.decode_path_name("transaction", "transaction")
    document = transactions.describe_transaction(
        page.connection,
        page.reader,
        name,
        page.list_options.page,
        records="staged_records" in page.viewable_tables,
    )
    if document is None:
        raise page.unknown_name_error("transaction", name, page.urls.transaction)
    if "incomplete_transactions" in page.viewable_tables:
        document |= transactions.list_incomplete(page.connection, name)
    note = run_cached(REWRITTEN_JOURNAL.describe, page.connection, Scope(transaction=name))
    document["notes"] = [f"{note} So aborted transactions can be missing."] if note else []
    return page.respond("transaction.html", document, form=parse_payload_format(page))
