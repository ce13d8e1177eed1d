"""Write a report, or run its statements again and compare the results."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from importlib import resources
from typing import Final

import msgspec

from cursus import __version__
from cursus.console.terminal import format_quantity
from cursus.evidence.fs.identity import is_inside
from cursus.formats import timestamps, utf8
from cursus.host.private_files import open_private
from cursus.host.system import sync_to_disk
from cursus.host.user_files import read_limited, sync_folder
from cursus.replay.startup_config import StartupConfig
from inspect_db.failure import Failure
from inspect_db.fixtures.queries import QueryEntry, describe_differences, run_statement
from inspect_db.load import BuildOptions
from inspect_db.opened import Database
from inspect_db.report.evidence import Evidence, Input, open_evidence
from inspect_db.report.markdown import Report, Section, format_report, list_remarks, parse_report
from inspect_db.report.questions import Question, read_questions
from inspect_db.schema import schema_objects
from inspect_db.sources import find_enclosing_archive
from inspect_db.sql.catalogue import get_query_or_table, named_queries
from inspect_db.sql.stored_payloads import MAX_STORED_PAYLOAD_BYTES, reads_payloads
from inspect_db.syntax.lexer import words_of
from inspect_db.user_times import parse_period
from inspect_db.values import to_sql_time

_VERSION: Final = "Version of inspect-db"
_WRITTEN: Final = "Written at"
_AS_OF: Final = "Assumed start of the broker (--as-of)"
_CONFIG: Final = "Settings of the broker (--config)"
_COUNT: Final = "Statements"


def write_report(path: str, questions: str | None, output: str, options: BuildOptions) -> None:
    """Run the ``questions`` on the evidence at ``path``. Raises ``Failure`` and ``OSError``."""
    if os.path.lexists(output):
        raise Failure(f"{output} exists, and is not overwritten. Delete it, or choose another name")
    os.stat(folder := os.path.dirname(output) or ".")
    name = questions or "the default questions"
    with _naming(name):
        default = resources.files(__package__) / "default.sql"
        items = list(read_questions(_read_text(questions) if questions else default.read_text()))
    entries = _read_entries(name, [it for it in items if isinstance(it, Question)])
    with open_evidence(path, options.history) as evidence:
        for item in (evidence.main, *evidence.backups.values()):
            if is_inside(folder, item.path):
                raise Failure(f"{output} is inside the evidence {item.name}; choose another path")
        facts = evidence.list_facts()
        facts[_VERSION] = __version__
        facts[_WRITTEN] = str(to_sql_time(timestamps.from_unix_ns(time.time_ns())))
        facts[_AS_OF] = str(to_sql_time(options.as_of))
        if options.config != StartupConfig():
            facts[_CONFIG] = msgspec.json.encode(options.config).decode()
        facts[_COUNT] = str(len(entries))
        body: list[Section | str] = [*evidence.explain(), ""]
        with _open_database(evidence, options, facts[_WRITTEN], entries) as database:
            for it in items:
                if isinstance(it, str):
                    body.append(it)
                    continue
                with _naming(f"{name}: line {it.line}"):
                    result = run_statement(database, entries[it])
                body.append(Section(it, result, list_remarks(result)))
    report = Report(os.path.basename(evidence.source.archive or evidence.source.name), facts, body)
    _save(output, format_report(report).encode())


def check_report(path: str, name: str, history: tuple[str, ...]) -> tuple[bool, list[str]]:
    """Return whether a report passes, and unescaped lines. Raises ``Failure`` and ``OSError``."""
    with _naming(name):
        report = parse_report(_read_text(name))
        facts, sections = report.facts, [it for it in report.body if isinstance(it, Section)]
        stated = {k: v for k, v in facts.items() if k.startswith(("SHA-256 of ", "Path in the "))}
        if odd := (facts.keys() - {*stated, _CONFIG}) ^ {_VERSION, _WRITTEN, _AS_OF, _COUNT}:
            raise Failure(f'the line "{min(odd)}" has been added or removed')
        if facts[_COUNT] != str(len(sections)):
            raise Failure(f"it was edited: it has {len(sections)} of {facts[_COUNT]} statements")
        config = msgspec.json.decode(facts.get(_CONFIG, "{}"), type=StartupConfig)
        options = BuildOptions(parse_period(facts[_AS_OF]).first, config=config, history=history)
    entries = _read_entries(name, [it.question for it in sections])
    advice = ", and its backups with --history" if "--history" in str(stated) else ""
    other = f"OTHER EVIDENCE: the report is about other files. Name its evidence{advice}."
    file = find_enclosing_archive(path) or path  # a changed archive may not unpack, so hash it now
    if os.path.isfile(file) and (sha256 := Input.read(path, file).sha256) not in stated.values():
        return False, [f"{file} has the SHA-256 {sha256}", other]
    with open_evidence(path, history) as evidence:
        if details := describe_differences([*stated.items()], [*evidence.list_facts().items()]):
            return False, [*details, other]
        with _open_database(evidence, options, facts[_WRITTEN], entries) as database:
            for it in sections:
                details += _compare(database, it, entries[it.question])
    version = "" if facts[_VERSION] == __version__ else f"the version {facts[_VERSION]}, "
    if not details:
        count = format_quantity(len(sections), "statement")
        return True, [
            f"Not confirmed: {version}the text, the names of the inputs, the time of writing, and "
            "that no statement was removed or replaced.",
            f"PASSED: the same evidence, and the same rows and notes for {count}.",
        ]
    text = "EDITED: the evidence and the version are the same, but the results are not."
    if version:
        text = f"OTHER VERSION: the evidence is the same, but the report is from {facts[_VERSION]},"
        text += f" and this is {__version__}. The later one may have corrected a result. To rule"
        text += " out an edit, check the report with its own version."
    elif not evidence.source.archive:  # its hash does not cover the times and modes
        text = "EDITED OR OTHER FILE TIMES: only the results differ. A copy must come from `cp -a`."
    return False, [*details, text]


def _compare(database: Database, section: Section, entry: QueryEntry) -> list[str]:
    heading = f"line {section.question.line}: {' '.join(section.question.statement.split())}"
    try:
        shown, found = section.result, run_statement(database, entry)
    except Failure as error:
        return [heading, f"  fails: {error}"]
    lines = describe_differences([shown.columns], [found.columns])
    lines += describe_differences(shown.rows, found.rows)
    query = named_queries().get(entry.get("query", ""))
    is_sorted = "order" in words_of(query.sql if query else entry.get("sql", ""))
    if not lines and is_sorted and shown.rows != found.rows:
        lines.append("has its rows in another order")
    lines += describe_differences([*zip(section.remarks)], [*zip(list_remarks(found))])
    return [heading, *(f"  {it}" for it in lines)] if lines else []


def _read_entries(name: str, questions: Sequence[Question]) -> dict[Question, QueryEntry]:
    if not questions:
        raise Failure(f"{name} has no statement")
    entries = {}
    for question in questions:
        with _naming(f"{name}: line {question.line}"):
            entries[question] = question.to_entry()
    return entries


def _open_database(
    evidence: Evidence, options: BuildOptions, built_at: str, entries: dict[Question, QueryEntry]
) -> AbstractContextManager[Database]:
    """As for ``inspect-db query``, the database has payloads only if a statement reads them."""
    queries = [it["sql"] for it in entries.values() if "sql" in it]
    names = {it.get("query", "") for it in entries.values()} & schema_objects().keys()
    if any(map(reads_payloads, [*queries, *map(get_query_or_table, names)])):
        options = replace(options, payload_bytes=MAX_STORED_PAYLOAD_BYTES)
    return evidence.open_database(options, built_at)


def _read_text(path: str) -> str:
    return utf8.decode(read_limited(path)).replace("\r\n", "\n").replace("\r", "\n")


@contextmanager
def _naming(place: str) -> Iterator[None]:
    try:
        yield
    except (Failure, ValueError) as error:
        raise Failure(f"{place}: {error}") from None


def _save(path: str, data: bytes) -> None:
    with open_private(path) as file:
        try:
            file.write(data)
            file.flush()
            sync_to_disk(file.fileno())
        except BaseException:
            os.unlink(path)
            raise
    sync_folder(os.path.dirname(path) or ".")
