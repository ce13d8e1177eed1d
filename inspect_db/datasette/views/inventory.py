"""The views of the inventory, and of the reports that ``cursus-storage`` would print."""

from typing import Any

from cursus.console.display import safe_text
from inspect_db.datasette import databases
from inspect_db.datasette.responses import (
    Page,
    PageNotFound,
    json_text_response,
)
from inspect_db.failure import Failure
from inspect_db.files.inventory import reference_inventory
from inspect_db.pages import read_if_available
from inspect_db.pages.storage import inventory
from inspect_db.sql.notes import causes


def show_inventory(page: Page) -> Any:
    document = inventory.list_inventory(
        page.connection, page.list_options, may_list_files=page.may_view_optional_tables
    )
    unread_folder_notes = (
        read_if_available(lambda: causes.notes_on_unread_folders(page.connection))
        if page.may_view_optional_tables
        else None
    )
    return page.respond("inventory.html", document | {"notes": list(unread_folder_notes or ())})


def show_directory(page: Page) -> Any:
    topic = page.decode_path_name("topic", "topic")
    document = inventory.describe_directory(page.connection, topic, page.list_options)
    if document is None:
        raise page.unknown_name_error("topic", topic, page.urls.directory)
    return page.respond(
        "directory.html", document, codes=inventory.findings_by_code(page.connection, topic)
    )


def _read_manifest_report(page: Page, *, records: bool = True) -> bytes:
    """Return the JSON that the command ``cursus-storage manifest inspect`` would print.

    The stored report can lack the consumer records. With ``records``, they are added to it.
    """
    text, error = page.connection.execute("select inventory, inventory_error from build").fetchone()
    try:
        text = (
            reference_inventory(page.connection, max_bytes=databases.MAX_VALUE_BYTES)
            if records
            else text
        )
    except Failure as failure:
        raise PageNotFound(str(failure)) from None
    if text is None:
        shown = safe_text(str(error)) if error is not None else "the manifest was refused"
        raise PageNotFound(f"there is no inventory: {shown}")
    return bytes(text)


def show_manifest_report(page: Page) -> Any:
    return json_text_response(_read_manifest_report(page).decode("utf-8"))


def show_consumer_report(page: Page) -> Any:
    return json_text_response(
        inventory.derive_consumer_report(_read_manifest_report(page)).decode("utf-8")
    )


def show_orphan_report(page: Page) -> Any:
    text = inventory.derive_orphan_report(_read_manifest_report(page, records=False))
    if text is None:
        raise PageNotFound("there is no manifest, so no directory can be called an orphan")
    return json_text_response(text.decode("utf-8"))
