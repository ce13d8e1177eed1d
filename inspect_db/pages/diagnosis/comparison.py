"""Create the JSON document for the page that compares a database with that of a backup."""

from dataclasses import asdict
from itertools import groupby

from inspect_db.diff.result import HEADINGS, Comparison
from inspect_db.pages import LIST_LIMIT, JsonObject
from inspect_db.pages.pagination import PAGE_SIZE, ListOptions, locate_page, require_choice


def describe_comparison(comparison: Comparison, options: ListOptions) -> JsonObject:
    """List the first changes of each subject, or one page of the subject ``options.only``."""
    by_subject = {
        subject: list(changes)
        for subject, changes in groupby(comparison.changes, lambda change: change.subject)
    }
    shown, page_info = slice(LIST_LIMIT), {}
    if options.only:
        require_choice("only", options.only, HEADINGS)
        by_subject = {options.only: by_subject.get(options.only, [])}
        page_info = locate_page(options.page, len(by_subject[options.only]), PAGE_SIZE)
        shown = slice(page_info["skipped"], page_info["skipped"] + PAGE_SIZE)
    return {
        "result": comparison.result,
        "headline": comparison.headline,
        "totals": list(comparison.list_totals()),
        "amounts": comparison.sum_changes(),
        "a": comparison.a,
        "b": comparison.b,
        "empty": comparison.empty,
        "not_compared": comparison.not_compared,
        "only": options.only,
        **page_info,
        "sections": [
            {
                "subject": subject,
                "heading": HEADINGS[subject],
                "changes": [asdict(change) for change in changes[shown]],
                "changes_total": len(changes),
            }
            for subject, changes in by_subject.items()
        ],
    }
