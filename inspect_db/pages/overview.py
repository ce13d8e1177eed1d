"""The JSON document for the first page: the verdict, its cause, and a summary of the directory."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from inspect_db.check.judgement import stored_assessment, stored_headline, stored_release
from inspect_db.compat.advice import has_old_way_out
from inspect_db.db.record_reader import Rows
from inspect_db.pages import (
    FINDING,
    LINES,
    Object,
    findings,
    first,
    if_known,
    incidents,
    objects,
    partial_note,
    recovered,
    total,
)
from inspect_db.pages.groups import GROUPS, historical
from inspect_db.pages.inventory import HAS_INVENTORY, strays
from inspect_db.pages.pagination import Choice, Listing
from inspect_db.pages.topics import TOPICS
from inspect_db.pages.transactions import blocking
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql.catalogue import named_queries

#: Number of rows in each short list of the first page.
_TOP: Final = 5
#: The original broker registers this group by itself. Without a commit, nobody waits for its lag.
_UNUSED: Final = (
    "(g.group_name = 'default-group' and not exists "
    "(select 1 from committed_offsets as c where c.group_name = g.group_name))"
)


def overview(rows: Rows) -> Object:
    """The JSON document for the first page.

    Raises ``LookupError`` if the database contains a value that a build never writes.
    """
    build = first(
        rows,
        "select tool_version, built_at, log_dir, as_of, in_use, verdict, records, "
        f"payload_bytes, hashed, changed_files, {HAS_INVENTORY} from build",
    )
    if build is None:
        raise LookupError("the table build is empty")
    word, sentence = stored_headline(rows, build["verdict"])
    coverage, assessed = coverage_of(rows), stored_assessment(rows)
    return {
        **partial_note(rows),
        "build": build,
        "word": word,
        "sentence": sentence,
        "release": stored_release(rows).notice or None,
        **incidents.assessment(rows, assessed),
        **(
            if_known(lambda: incidents.damaged_logs(rows))
            or dict.fromkeys(("damaged_logs", "damaged_logs_total"))
        ),
        "way_out_is_outdated": assessed is not None and has_old_way_out(rows),
        "steps": findings.steps(rows),
        "first_cause": _first_cause(rows),
        **findings.found(rows),
        "actions": if_known(lambda: findings.actions(rows)),
        **findings.lost(rows),
        **(if_known(lambda: _topics(rows)) or dict.fromkeys(("topics", "topics_total"))),
        **(if_known(lambda: _groups(rows)) or dict.fromkeys(("groups", "groups_total"))),
        **(
            dict.fromkeys(("records", "data_records", "files", "bytes"))
            if coverage
            else _sums(rows)
        ),
        "largest_topics": if_known(lambda: _top(rows, TOPICS)),
        "most_lag": if_known(
            lambda: _top(rows, replace(GROUPS, where=f"s.lag > 0 and not {_UNUSED}"))
        ),
        "historical": historical(rows),
        "troubled_groups": if_known(
            lambda: _top(rows, replace(GROUPS, where=GROUPS.filters["troubled"]))
        ),
        **(if_known(lambda: strays(rows, _TOP)) or dict.fromkeys(("strays", "strays_total"))),
        **(if_known(lambda: blocking(rows)) or dict.fromkeys(("blocking", "blocking_total"))),
        "queries": queries(rows),
    }


def has_way_out(rows: Rows) -> bool:
    """Does the first page show a way out?"""
    assessed = stored_assessment(rows)
    return bool(assessed and assessed.way_out) and not has_old_way_out(rows)


def log_bytes(rows: Rows) -> int | None:
    """The size of all segments. The size of all files says little: indexes are preallocated."""
    return if_known(lambda: total(rows, "select total(size) from segments"))


def summary(rows: Rows) -> Object:
    """The path and the verdict, for the list of databases."""
    build = first(rows, "select log_dir, verdict from build")
    if build is None:
        raise LookupError("the table build is empty")
    return build | {"word": stored_headline(rows, build["verdict"])[0]}


def queries(rows: Rows) -> list[Object]:
    """The named queries that the browser can answer for this database."""
    coverage = coverage_of(rows)
    return [
        {"name": it.name, "title": it.title, "question": it.question, "occasion": it.occasion}
        for it in named_queries().values()
        if not it.databases  # these queries need two databases, but Datasette serves one
        if coverage is None or it.name in coverage.queries
    ]


def _top(rows: Rows, listing: Listing) -> Object:
    found = replace(listing, size=_TOP).read(rows, Choice())
    return {key: found[key] for key in ("items", "items_total")}


def _sums(rows: Rows) -> Object:
    return {
        "records": total(rows, "select coalesce(sum(live_records), 0) from partitions"),
        "data_records": total(
            rows, "select coalesce(sum(coalesce(data_records, live_records)), 0) from partitions"
        ),
        "files": total(rows, "select count(*) from files where type = 'file'"),
        "bytes": total(rows, "select coalesce(sum(size), 0) from files where type = 'file'"),
    }


def _first_cause(rows: Rows) -> Object | None:
    return first(
        rows,
        f"select {FINDING}, c.meaning from build as b join findings as f "
        "on f.finding_id = b.first_cause join finding_codes as c on c.code = f.code",
    )


def _topics(rows: Rows) -> Object:
    damaged = "(select count(distinct d.partition) from damage as d where d.topic = t.topic)"
    if (coverage := coverage_of(rows)) and "damage" not in coverage.tables:
        damaged = "null"
    return {
        "topics": objects(
            rows,
            "select t.topic, t.state, t.declared, t.declared_partitions, t.partitions_on_disk, "
            "t.cleanup_policy, (select sum(live_records) from partitions as p "
            f"where p.topic = t.topic) as live_records, {damaged} as damaged "
            f"from topics as t order by t.topic limit {LINES}",
        ),
        "topics_total": total(rows, "select count(*) from topics"),
    }


def _groups(rows: Rows) -> Object:
    return {
        "groups": objects(
            rows,
            "select g.group_name, g.state, g.topic, g.epoch, g.partition_count, g.disputed, "
            "(select count(*) from committed_offsets as c where c.group_name = g.group_name) "
            "as committed_partitions from consumer_groups as g "
            f"order by g.group_name limit {LINES}",
        ),
        "groups_total": total(rows, "select count(*) from consumer_groups"),
        "recovered": recovered(rows),
    }
