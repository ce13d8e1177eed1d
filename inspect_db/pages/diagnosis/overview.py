"""Create the JSON document for the overview, the first page that the Datasette plugin shows.

The data comes from the SQLite database that ``inspect-db build`` makes of a log directory. The page
has the verdict (whether a broker would start), its cause, and a summary of the directory.

A *partial* database was built from less than a whole log directory, such as one topic, so some of
its tables have no data. ``coverage_of`` lists the usable tables, or returns ``None`` if all are
usable. ``read_if_available`` turns a section that needs another table into null.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.replay.partial import INCREMENTAL, ONE_TOPIC, REPORTS
from cursus.replay.release import CLEAN_BOOTSTRAP_HINT
from cursus.replay.verdict_text import DOUBTFUL, ERASES, HEADLINES
from inspect_db.check.assessment import Assessment
from inspect_db.check.judgement import read_assessment, read_headline, read_release
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import (
    FINDING_COLUMNS,
    LIST_LIMIT,
    JsonObject,
    are_groups_recovered,
    fetch_all,
    fetch_int,
    fetch_one,
    list_findings_where,
    put_problems_first,
    read_if_available,
    read_partial_note,
)
from inspect_db.pages.consumers.groups import GROUPS, list_groups, list_historical_groups
from inspect_db.pages.consumers.problems import HAS_PROBLEM
from inspect_db.pages.diagnosis import findings, incidents
from inspect_db.pages.pagination import Listing, ListOptions
from inspect_db.pages.storage.inventory import HAS_MANIFEST_REPORT, list_strays
from inspect_db.pages.storage.problems import TOPIC_PROBLEM
from inspect_db.pages.storage.topics import TOPICS
from inspect_db.pages.transactions import list_blocking
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.default_group import UNUSED_DEFAULT_GROUP

#: Number of rows in each short list of the first page.
_TOP_ROWS: Final = 5
_STARTS_DESPITE_LOSS: Final = (HEADLINES["starts_with_damage"][0], DOUBTFUL[0], ERASES[0])


def build_overview(connection: SqlConnection, marked: Collection[str] = ()) -> JsonObject:
    """Return the JSON document for the overview. Its main keys are::

        word, sentence    the verdict's headline, and one sentence that explains it
        clean             true if there is nothing to recover, so that the page omits the steps
        release           a notice if another release of the broker has written the directory
        release_hint      where to read on, if that release is an older one
        incidents         what has probably happened, such as a crash or a lost file
        impact, way_out   the affected records, and the recovery steps for the operator
        steps, actions    the phases of a broker's startup, and the files that it would change
        findings          the individual problems; ``first_cause`` decides the verdict
        topics, groups    the first rows of each list, with the full count in ``*_total``

    The build has stored the incidents, the impact and the recovery steps as one *assessment*.
    The ``marked`` groups need attention, whatever their totals say.

    Raises ``LookupError`` if the database contains a value that a build never writes.
    """
    build = fetch_one(
        connection,
        "select tool_version, built_at, log_dir, as_of, in_use, verdict, records, "
        f"payload_bytes, hashed, changed_files, {HAS_MANIFEST_REPORT} from build",
    )
    if build is None:
        raise LookupError("the table build is empty")
    word, sentence = read_headline(connection)
    is_partial = coverage_of(connection) is not None
    assessment = read_assessment(connection)
    release = read_release(connection)
    lagging = replace(GROUPS, where=f"s.lag > 0 and not {UNUSED_DEFAULT_GROUP}")
    most_lag = read_if_available(lambda: _read_top_rows(connection, lagging))
    return {
        **read_partial_note(connection),
        "build": build,
        # The verdict, and the incidents that have led to it.
        "word": word,
        "sentence": sentence,
        "clean": not is_partial
        and word.startswith("STARTS CLEAN")
        and _needs_only_a_start(assessment),
        "starts_despite_loss": word in _STARTS_DESPITE_LOSS,
        "release": release.notice or None,
        "release_hint": CLEAN_BOOTSTRAP_HINT if release.age == "older" else None,
        **incidents.describe_assessment(connection, assessment),
        **_read_list_or_nulls("damaged_logs", lambda: incidents.list_damaged_logs(connection)),
        # Has a migration deleted the recovery steps for the operator, as out of date?
        "way_out_is_outdated": is_unrecorded(connection, "recovery steps"),
        # The steps of a broker's startup, and what they would find and change.
        "steps": findings.summarize_steps(connection),
        "first_cause": _read_first_cause(connection),
        **findings.group_findings(connection),
        "actions": read_if_available(lambda: findings.group_actions(connection)),
        **findings.list_losses(connection),
        # The contents of the directory.
        **_read_list_or_nulls("topics", lambda: _list_topics(connection)),
        **_read_list_or_nulls("groups", lambda: _list_groups(connection)),
        **(
            dict.fromkeys(("records", "data_records", "files", "bytes"))
            if is_partial
            else _count_totals(connection)
        ),
        "largest_topics": read_if_available(lambda: _read_top_rows(connection, TOPICS)),
        "most_lag": most_lag,
        "why_lag_is_unknown": (
            _explain_unknown_lag(connection) if most_lag and not most_lag["items"] else None
        ),
        # Groups that are stored only in the format of an older broker.
        **list_historical_groups(connection),
        "troubled_groups": read_if_available(
            lambda: _keep_items(
                list_groups(connection, ListOptions(only="troubled"), marked, _TOP_ROWS)
            )
        ),
        # Topics whose files do not match the manifest.
        **_read_list_or_nulls("strays", lambda: list_strays(connection, _TOP_ROWS)),
        # Transactions at which read-committed consumers wait.
        **_read_list_or_nulls("blocking", lambda: list_blocking(connection)),
        "queries": list_queries(connection),
    }


def describe_partial_input(connection: SqlConnection, overview: JsonObject) -> JsonObject | None:
    """Describe an input that allows no verdict. Its headline counts problems, or else contents.

    ``limits`` has the findings that say what the input cannot show.
    """
    if (coverage := coverage_of(connection)) is None:
        return None
    codes = (ONE_TOPIC, REPORTS, INCREMENTAL)
    problems = connection.execute(
        "select severity, count(*) from findings "
        "where severity <> 'info' and code not in (?, ?, ?) group by 1 order by 1",
        codes,
    ).fetchall()
    # Of the reports, only the inventory lists the declared topics.
    sql = "select json_extract(detail, '$.inventory') is 0 from findings where finding_id = 1"
    has_only_orphans = bool(fetch_int(connection, sql))
    limits = list_findings_where(connection, "f.code in (?, ?, ?)", codes)["findings"]
    logs = ("orphan" if has_only_orphans else "topic", overview["topics_total"])
    if limits[0]["code"] == ONE_TOPIC:
        logs = ("record", _count_totals(connection)["data_records"])
    groups = overview["groups_total"]
    counts = problems or [logs, ("group", groups)]
    unknown = {"declared topics": has_only_orphans, "groups": groups is None}
    return {
        "headline": " and ".join(format_quantity(n, noun) for noun, n in counts if n is not None),
        "evidence": coverage.evidence,
        "has_problems": bool(problems),
        "has_only_orphans": has_only_orphans,
        "unknown": " and ".join(filter(unknown.get, unknown)),
        "limits": limits,
    }


def has_recovery_steps(connection: SqlConnection) -> bool:
    """Does the overview show recovery steps that are worth a link?"""
    assessment = read_assessment(connection)
    has_steps = bool(assessment and assessment.way_out)
    return has_steps and not _needs_only_a_start(assessment)


def _needs_only_a_start(assessment: Assessment | None) -> bool:
    """Is nothing lost, and is there nothing to do but to start a broker?

    A copy of a running broker looks like a crash, whose only recovery step is the start.
    """
    return assessment is None or (
        all(incident.kind == "crash" for incident in assessment.incidents)
        and len(assessment.way_out) <= 1
        and not assessment.impact
    )


def log_bytes(connection: SqlConnection) -> int | None:
    """Return the size of all segments. Indexes are excluded, because they are preallocated."""
    return read_if_available(lambda: fetch_int(connection, "select total(size) from segments"))


def summarize_database(connection: SqlConnection) -> JsonObject:
    """The path and the verdict, for the list of databases."""
    build = fetch_one(connection, "select log_dir, verdict from build")
    if build is None:
        raise LookupError("the table build is empty")
    return build | {"word": read_headline(connection)[0]}


def list_queries(connection: SqlConnection) -> list[JsonObject]:
    """List the named queries that the browser can run on this database."""
    coverage = coverage_of(connection)
    return [
        {
            "name": query.name,
            "title": query.title,
            "question": query.question,
            "occasion": query.occasion,  # the heading under which it is listed
        }
        for query in named_queries().values()
        if not query.databases  # these queries need two databases, but Datasette serves one
        if coverage is None or query.name in coverage.queries
    ]


def _read_list_or_nulls(key: str, read: Callable[[], JsonObject]) -> JsonObject:
    """Read a list and its total. Both are null if the database has no data for them."""
    return read_if_available(read) or {key: None, f"{key}_total": None}


def _read_top_rows(connection: SqlConnection, listing: Listing) -> JsonObject:
    # The heading promises the largest, and the overview has its own lists of problems.
    top = replace(listing, size=_TOP_ROWS, problem="")
    return _keep_items(top.read(connection, ListOptions()))


def _keep_items(page: JsonObject) -> JsonObject:
    return {key: page[key] for key in ("items", "items_total")}


def _count_totals(connection: SqlConnection) -> JsonObject:
    """Count the files and the readable records. ``data_records`` omits transaction markers."""
    return {
        "records": fetch_int(connection, "select coalesce(sum(live_records), 0) from partitions"),
        "data_records": fetch_int(
            connection,
            "select coalesce(sum(coalesce(data_records, live_records)), 0) from partitions",
        ),
        "files": fetch_int(connection, "select count(*) from files where type = 'file'"),
        "bytes": fetch_int(
            connection, "select coalesce(sum(size), 0) from files where type = 'file'"
        ),
    }


def _read_first_cause(connection: SqlConnection) -> JsonObject | None:
    return fetch_one(
        connection,
        f"select {FINDING_COLUMNS}, c.meaning from findings as f join finding_codes as c "
        f"on c.code = f.code where f.finding_id = {findings.LEADING_FINDING}",
    )


def _explain_unknown_lag(connection: SqlConnection) -> str | None:
    """Say why a group can be behind although no lag is known, or return ``None`` if none can."""
    sql = f"""
    select max(s.lost or s.damage_ahead), max(g.doubt is not null or g.disputed),
        max(g.state = 'live' and s.lag is null and s.has_offsets), max(s.outside)
    from consumer_groups as g cross join _group_totals as s using (group_name)
    where not {UNUSED_DEFAULT_GROUP}
    """
    is_damaged, is_doubtful, is_uncounted, is_outside = connection.execute(sql).fetchone()
    if is_damaged:
        return "logs that groups read are damaged or missing"
    if is_doubtful or are_groups_recovered(connection) is False:
        return "the committed offsets are damaged or in doubt"
    if is_outside:
        return "a committed offset is outside its log"
    return "the input lacks the logs that a group reads" if is_uncounted else None


def _list_topics(connection: SqlConnection) -> JsonObject:
    damaged = "(select count(distinct d.partition) from damage as d where d.topic = t.topic)"
    if (coverage := coverage_of(connection)) and "damage" not in coverage.tables:
        damaged = "null"
    count = fetch_int(connection, "select count(*) from topics")
    first = put_problems_first(TOPIC_PROBLEM, count)
    return {
        "topics": fetch_all(
            connection,
            "select t.topic, t.state, t.declared, t.declared_partitions, t.partitions_on_disk, "
            "t.cleanup_policy, (select sum(live_records) from partitions as p "
            f"where p.topic = t.topic) as live_records, {damaged} as damaged "
            f"from topics as t order by {first}t.topic limit {LIST_LIMIT}",
        ),
        "topics_total": count,
    }


def _list_groups(connection: SqlConnection) -> JsonObject:
    """List the groups, and whether a broker would restore them (``recovered``).

    A group is ``disputed`` if the directory has two different histories of its offsets.
    """
    count = fetch_int(connection, "select count(*) from consumer_groups")
    first = put_problems_first(HAS_PROBLEM, count)
    return {
        "groups": fetch_all(
            connection,
            "select g.group_name, g.state, g.topic, g.epoch, g.partition_count, g.disputed, "
            "(select count(*) from committed_offsets as c where c.group_name = g.group_name) "
            "as committed_partitions from consumer_groups as g "
            "left join _group_totals as s using (group_name) "
            f"order by {first}g.group_name limit {LIST_LIMIT}",
        ),
        "groups_total": count,
        "recovered": are_groups_recovered(connection),
    }
