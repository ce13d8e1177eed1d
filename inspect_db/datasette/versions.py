"""Handle differences between releases of Datasette: metadata and named queries.

Datasette 0.65 calls plugins whenever it needs metadata or queries. Datasette 1.0 stores both in
tables, which plugins fill at startup.
"""

from typing import Any

from inspect_db.datasette import databases, metadata, permissions
from inspect_db.datasette.urls import PageUrls
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.unrecorded import read_unrecorded


def stores_metadata(datasette: Any) -> bool:
    """Does this release store metadata in tables?"""
    return hasattr(datasette, "set_database_metadata")


def is_sql_page(datasette: Any, table: str, path: str) -> bool:
    """Does this page of a database run the parameter ``sql``? ``table`` is from its ``path``."""
    return path.endswith("/-/query") if stores_metadata(datasette) else not table


async def queries(datasette: Any, database: str) -> dict[str, dict[str, Any]]:
    """The named queries in the form that Datasette 0.65 expects."""
    with permissions.checking_as(None):  # Datasette also calls this for pages without a query
        build = await datasette.get_database(database).execute(
            "select records, payload_bytes from build"
        )
        coverage = await datasette.get_database(database).execute_fn(coverage_of)
        unrecorded = await datasette.get_database(database).execute_fn(read_unrecorded)
    records, payload_bytes = build.first()
    if databases.evidence_of(datasette, database):
        # With a log directory, offer the queries that need payloads even if none are stored.
        payload_bytes = payload_bytes or 1  # a search then reads the files
    return metadata.canned_queries(records, payload_bytes, unrecorded, coverage)


async def store_metadata(datasette: Any, urls: PageUrls, database: str) -> None:
    """Store the descriptions and queries of a database. Existing metadata is not replaced.

    This function uses one transaction for each metadata table. The methods of Datasette would use
    one transaction for every column.
    """
    store = datasette.get_internal_database().execute_write_many
    tables = {
        name: entry for name, entry in metadata.describe_tables().items() if "columns" in entry
    }
    await store(
        "insert or ignore into metadata_databases (database_name, key, value) values (?, ?, ?)",
        [(database, "description_html", metadata.describe_with_plugin(urls))],
    )
    await store(
        "insert or ignore into metadata_resources (database_name, resource_name, key, value) "
        "values (?, ?, 'description', ?)",
        [(database, name, entry["description"]) for name, entry in tables.items()],
    )
    await store(
        "insert or ignore into metadata_columns "
        "(database_name, resource_name, column_name, key, value) "
        "values (?, ?, ?, 'description', ?)",
        [
            (database, name, column, meaning)
            for name, entry in tables.items()
            for column, meaning in entry["columns"].items()
        ],
    )
    for name, query in (await queries(datasette, database)).items():
        await datasette.add_query(
            database,
            name,
            query["sql"],
            title=query["title"],
            description_html=query["description_html"],
            parameters=query["params"],
            hide_sql=True,
            is_trusted=True,
        )
