r"""URLs of our pages, for names that can contain arbitrary bytes.

A name can have up to 65,535 bytes. In a URL, letters, digits, ``-`` and ``_`` are unchanged, and
every other byte becomes ``~`` and two hexadecimal digits. If a name is too long for a URL,
``~sha256-`` and the digest of the name are used instead. The database is then searched for a name
with this digest. No other encoded name can begin with ``~sha256-``, because ``~`` is always
followed by two hexadecimal digits.

In a form, users type a name as our pages show it. Invisible characters are written as escapes, such
as ``\n`` and ``\u202e``. ``\xff`` is a byte that is not UTF-8.

The *stored* form of a name (``SqlName``) is text, or bytes if it is not UTF-8 or contains NUL.
``to_sql_name`` converts to this form, and ``from_name`` back to text.
"""

import hashlib
import re
from collections.abc import Sequence
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

from cursus.console.display import safe_text, unescape_text
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import read_if_available
from inspect_db.values import SqlName, from_name, name_bytes, to_sql_name

_UNRESERVED: Final = frozenset(b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_")
_DIGEST: Final = "~sha256-"
_EMPTY: Final = "~empty"
#: Maximum length of an encoded name, in characters. Longer names are replaced by their digest.
MAX_NAME: Final = 600
#: Names with fewer bytes than this are never replaced by their digest.
_SHORTEST: Final = MAX_NAME // 3
#: Maximum length of the parameters in a link to a query, in characters.
MAX_PARAMETERS_LENGTH: Final = 2000
#: Maximum length of an encoded statement in a link. Common proxies accept 8 KiB for a request line.
_MAX_SQL_LENGTH: Final = 7500

#: For each kind of name, the tables and columns that contain such names.
_SOURCES: Final = {
    "group": (
        ("consumer_groups", "group_name"),
        ("lifecycle_records", "group_name"),
        ("snapshots", "group_name"),
        ("historical_offsets", "group_name"),
    ),
    "topic": (
        ("topics", "topic"),
        ("partitions", "topic"),
        ("lifecycle_records", "topic"),
        ("snapshots", "topic"),
        ("committed_offsets", "topic"),
    ),
    "path": (("files", "path"),),
    "transaction": (
        ("transactions", "transactional_id"),
        ("transaction_partitions", "transactional_id"),
    ),
    "key": (("aggregates", "key"), ("aggregate_snapshots", "key")),
    "code": (),
    "restore": (),
}


def encode(value: SqlName) -> str:
    """Encode a stored name as a part of a URL."""
    data = name_bytes(value)
    if not data:
        return _EMPTY
    # An encoded name is never shorter than the name itself.
    if len(data) <= MAX_NAME:
        text = "".join(chr(byte) if byte in _UNRESERVED else f"~{byte:02X}" for byte in data)
        if len(text) <= MAX_NAME:
            return text
    return _DIGEST + hashlib.sha256(data).hexdigest()


def decode(connection: SqlConnection, kind: str, text: str) -> SqlName | None:
    """Decode a part of a URL to a stored name. Return ``None`` if it is invalid."""
    if text.startswith(_DIGEST):
        return _find_by_digest(connection, kind, text.removeprefix(_DIGEST))
    if text == _EMPTY:
        return ""
    if re.fullmatch(r"(?:[A-Za-z0-9_-]|~[0-9A-Fa-f]{2})+", text) is None:
        return None
    data = re.sub(r"~(..)", lambda match: chr(int(match[1], 16)), text).encode("latin-1")
    return to_sql_name(data)


def _find_by_digest(connection: SqlConnection, kind: str, digest: str) -> SqlName | None:
    for table, column in _SOURCES[kind]:
        sql = f"select distinct {column} from {table} where length(cast({column} as blob)) >= ?"
        for (value,) in read_if_available(partial(connection.execute, sql, (_SHORTEST,))) or ():
            if hashlib.sha256(name_bytes(value)).hexdigest() == digest:
                return to_sql_name(value)
    return None


# -- names in forms ---------------------------------------------------------------------------


def unescape_form_name(text: str) -> SqlName:
    """Convert ``text``, which a user typed in a form, to a stored name.

    A backslash that does not begin an escape remains a backslash.
    """
    return to_sql_name(unescape_text(text))


def escape_form_name(value: SqlName) -> str:
    """Convert a stored name to text for a form. :func:`unescape_form_name` is the inverse."""
    # Write these characters as \u escapes, because a \x escape would mean a raw byte.
    return "".join(
        f"\\u{ord(character):04x}" if "\x80" <= character <= "\xad" else safe_text(character)
        for character in from_name(value)
    )


# -- page URLs --------------------------------------------------------------------------------


class PageUrls:
    """The URLs of the pages of one database. ``urls`` is ``datasette.urls``."""

    def __init__(self, urls: Any, database: str, route: str) -> None:
        self._urls = urls
        self.database = database
        self.home = str(urls.path(f"/-/cursus/{encode(route)}"))

    def page(self, *parts: str | int) -> str:
        """The URL of one of our pages."""
        return "/".join((self.home, *(str(part) for part in parts)))

    def group(self, value: SqlName) -> str:
        """The URL of a group's page."""
        return self.page("group", encode(value))

    def topic(self, value: SqlName) -> str:
        """The URL of a topic's page."""
        return self.page("topic", encode(value))

    def partition(self, topic: SqlName, partition: int | str) -> str:
        """The URL of a partition's page."""
        return self.page("topic", encode(topic), partition)

    def records(
        self, topic: SqlName, partition: int | str, **parameters: SqlName | int | None
    ) -> str:
        """The URL of a list of records. Names that are too long for a link are left out."""
        texts = {key: _parameter_text(it, key) for key, it in parameters.items() if it is not None}
        query = urlencode(
            {key: text for key, text in texts.items() if len(text) <= MAX_PARAMETERS_LENGTH}
        )
        return self.page("topic", encode(topic), partition, "records") + (query and f"?{query}")

    def topic_records(self, topic: SqlName) -> str:
        """The URL of the list of a whole topic's records."""
        return self.page("topic", encode(topic), "records")

    def filtered_records(
        self,
        topic: SqlName,
        fields: Sequence[str] = (),
        paths: Sequence[str] = (),
        **filters: SqlName | int | None,
    ) -> str | None:
        """The URL of that list with filters and columns, or ``None`` if it would be too long."""
        pairs = [(key, value) for key, value in filters.items() if value is not None]
        pairs += [("field", name) for name in fields] + [("path", path) for path in paths]
        texts = [(key, _parameter_text(value, key)) for key, value in pairs]
        if sum(len(text) for _, text in texts) > MAX_PARAMETERS_LENGTH:
            return None
        return self.topic_records(topic) + (f"?{urlencode(texts)}" if texts else "")

    def offset(self, topic: SqlName, partition: int | str, offset: int) -> str:
        """A URL that redirects to the first record from this offset on."""
        return self.page("topic", encode(topic), partition, "offset", offset)

    def aggregates(self, topic: SqlName) -> str:
        """The URL of the list of a topic's aggregates."""
        return self.page("topic", encode(topic), "aggregates")

    def aggregate(self, topic: SqlName, partition: int | str, key: SqlName) -> str:
        """The URL of an aggregate's page."""
        return self.page("topic", encode(topic), partition, "aggregate", encode(key))

    def directory(self, topic: SqlName) -> str:
        """The URL of the page with the files of a topic."""
        return self.page("directory", encode(topic))

    def transaction(self, value: SqlName) -> str:
        """The URL of the page of a transactional ID."""
        return self.page("transaction", encode(value))

    def timeline(self, **filters: SqlName) -> str | None:
        """The URL of the events that match the filters, unless it would be too long."""
        texts = {key: _parameter_text(value) for key, value in filters.items()}
        fits = sum(map(len, texts.values())) <= MAX_PARAMETERS_LENGTH
        return f"{self.page('timeline')}?{urlencode(texts)}" if fits else None

    def restore(self, time: str) -> str:
        """The URL of the page of the restore, rebuild or recovery of a stored time."""
        return self.page("restore", encode(time))

    def sections(self) -> list[tuple[str, str]]:
        """The title and URL of each entry of the navigation bar."""
        own = ("Findings", "Inventory", "Topics", "Groups", "Transactions", "Timeline", "Queries")
        pages = [(title, self.page(title.lower())) for title in own]
        return [("Overview", self.home), *pages, ("SQL", self.tables())]

    def record(self, file_id: int, position: int) -> str:
        """The URL of the page for the record at a position in a file."""
        return self.page("record", file_id, position)

    def place(self, path: SqlName, position: int | None = None) -> str:
        """A URL with the path of a file. It redirects to the page of the record or file."""
        return self.page("at", encode(path), *(() if position is None else (position,)))

    def file(self, file_id: int) -> str:
        """The URL of the row of a file."""
        return f"{self.table('files')}/{file_id}"

    def finding(self, finding_id: int) -> str:
        """The URL of a finding's page."""
        return self.page("finding", finding_id)

    def code(self, code: str) -> str:
        """The URL of the page that explains a finding code, and lists its findings."""
        return self.page("findings", encode(code))

    def table(self, table: str, **filters: str | int) -> str:
        """The URL of a table or view, with filters."""
        base = str(self._urls.table(self.database, table))
        return f"{base}?{urlencode(filters)}" if filters else base

    def tables(self) -> str:
        """The URL of Datasette's own page for the database."""
        return str(self._urls.database(self.database))

    def sql(self, statement: str) -> str | None:
        """The URL that runs a statement, or ``None`` if it would be too long."""
        query = urlencode({"sql": statement})
        return f"{self.tables()}?{query}" if len(query) <= _MAX_SQL_LENGTH else None

    def query(self, query: str, **parameters: SqlName | int) -> str | None:
        """The URL of a named query with parameters, or ``None`` if it would be too long."""
        base = str(self._urls.query(self.database, query_name(query)))
        texts = {key: _parameter_text(value) for key, value in parameters.items()}
        if sum(len(value) for value in texts.values()) > MAX_PARAMETERS_LENGTH:
            return None
        return f"{base}?{urlencode(texts)}" if texts else base

    def csv(self, query: str, **given: SqlName | int | None) -> str | None:
        """The URL of the result of a named query as CSV, or ``None`` if it would be too long."""
        url = self.query(query, **{key: value for key, value in given.items() if value is not None})
        path, _, parameters = (url or "").partition("?")
        return url and f"{path}.csv?{parameters}&_size=max&_dl=1"


def page_urls(datasette: Any, database: Any) -> PageUrls:
    """The URLs of the pages of one database."""
    return PageUrls(datasette.urls, database.name, database.route)


def _parameter_text(value: SqlName | int, key: str = "") -> str:
    """Convert a value to the text of a query parameter, as a user would type it."""
    if isinstance(value, int) or key in {"since", "until"}:  # only names have escapes
        return str(value)
    # If a name is too long for a link, do not waste time escaping it.
    return (
        escape_form_name(value)
        if len(value) <= MAX_PARAMETERS_LENGTH
        else "x" * (MAX_PARAMETERS_LENGTH + 1)
    )


#: Prefix of the names of our queries in Datasette.
QUERY_PREFIX: Final = "query-"


def query_name(query: str) -> str:
    """The name of a named query in Datasette. It differs from the names of all tables."""
    return f"{QUERY_PREFIX}{query}"
