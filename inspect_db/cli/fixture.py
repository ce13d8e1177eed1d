"""``inspect-db fixture``: turn a log directory into a regression case, and run such cases.

A case is a directory with a copy of the files and a ``case.json``, which says what the inspector
must report for them. :mod:`inspect_db.fixtures` does the work.
"""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from cursus.cli.help_layout import Group
from cursus.cli.option_rules import needs
from cursus.console.display import safe_text
from cursus.console.progress import stage
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from inspect_db.cli.options import PATH, as_of_option, config_option
from inspect_db.cli.output import print_message, write_json
lazy from cursus.replay.startup_config import StartupConfig
lazy from inspect_db.check import judgement
lazy from inspect_db.fixtures import capture, runner
lazy from inspect_db.fixtures import update as updating
lazy from inspect_db.fixtures.description import Description, ask_for_review
lazy from inspect_db.fixtures.runner import Outcome
lazy from inspect_db.sources.cases import case

_DEFAULT_FOLDER: Final = "fixtures"


@click.group("fixture", cls=Group)
def command() -> None:
    """Turn a log directory into a regression case, and run such cases.

    \b
    Examples:
      inspect-db fixture new /var/lib/cursus lost-commits --into cases
      inspect-db fixture check cases
    """


@command.command("new")
@click.argument("log_dir", type=PATH, is_eager=True)
@click.argument("name")
@click.option(
    "-o",
    "--into",
    "into",
    default=_DEFAULT_FOLDER,
    show_default=True,
    metavar="DIR",
    type=PATH,
    help="Directory of the cases.",
)
@click.option("--title", metavar="TEXT", help="What happened, in one sentence.")
@click.option(
    "--kind", metavar="TEXT", help="Your own short label for the fault, such as partial restore."
)
@click.option("--why", metavar="TEXT", help="Why the case is worth keeping.")
@click.option(
    "--reduce",
    is_flag=True,
    help="Shrink the directory while it still fails in the same way.",
)
@click.option(
    "--keep-sql",
    multiple=True,
    metavar="SQL",
    help="Expect the rows of this statement or named query, and keep them despite --reduce. "
    "Can be repeated.",
)
@click.option(
    "--time-limit",
    default=30,
    show_default=True,
    metavar="SECONDS",
    type=click.IntRange(1, 10**6),
    help="Stop --reduce after this time, and keep the smallest result so far.",
)
@click.option(
    "--redact/--no-redact",
    default=True,
    help="Replace payloads, keys and metadata with random text (the default), or keep your real "
    "records in the case.",
)
@as_of_option
@config_option
@needs("--time-limit", "--reduce")
def new(
    log_dir: str,
    name: str,
    into: str,
    title: str | None,
    kind: str | None,
    why: str | None,
    reduce: bool,
    keep_sql: tuple[str, ...],
    time_limit: int,
    redact: bool,
    as_of: int,
    config: StartupConfig,
) -> None:
    """Create a regression case from a log directory.

    This command copies LOG_DIR, which can also be an archive, into the new case NAME. It replaces
    payloads, keys and metadata with random text, and case.json lists the names that remain.

    case.json has the current output of the inspector as the expected result. Review it, because
    that output may be wrong. Until it has a title, a kind and a why, the case is a draft and fails.

    \b
    Examples:
      inspect-db fixture new /var/lib/cursus lost-commits --into cases --reduce \\
        --title "Commits are lost" --kind "partial restore" --why "It happened twice"
      inspect-db fixture new logs losses --into cases --reduce --keep-sql offset_losses
    """
    capture.require_new(name, Path(into), log_dir)
    description = Description(title, kind, why)
    with judgement.open_and_check(log_dir, config, as_of) as (evidence, plan), stage("drafting"):
        folder = capture.draft(
            name,
            Path(into),
            plan,
            evidence,
            description=description,
            config=config,
            reduce_seconds=time_limit if reduce else None,
            redact=redact,
            keep_sql=keep_sql,
            notify=print_message,
        )
    if not sys.stdout.isatty():  # for scripts; a person has just read the path
        click.echo(safe_text(str(folder)))
    if description.missing:
        print_message(f"The draft fails until you {ask_for_review(description.missing)}.")
    else:
        print_message("Review case.json, which expects what the inspector reports today.")
    print_message(f"Then run `inspect-db fixture check {quote(into)}`.")


@command.command("check")
@click.argument("directory", metavar="[DIR]", default=_DEFAULT_FOLDER, type=PATH)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
@click.option(
    "--update",
    is_flag=True,
    help="Rewrite the expected values that differ, and add those that are missing.",
)
def check(directory: str, as_json: bool, update: bool) -> int:
    """Run every regression case in DIR, at any depth.

    DIR defaults to fixtures, where `fixture new` puts a case unless you pass --into.

    Each case is examined in a fresh copy and compared with its case.json. A draft fails until you
    have reviewed it.

    With --update, an updated case counts as passed. A draft is never updated, and neither is a case
    whose stored files were edited or lost. If a query of a case reads something that has been
    deleted, --update only upgrades the queries, and keeps their rows.

    \b
    Examples:
      inspect-db fixture check cases
      inspect-db fixture check cases/lost-commits --update

    The exit code is 0 if all cases pass, and 1 otherwise.
    """
    outcomes = []
    root = Path(directory)
    source = click.get_current_context().get_parameter_source("directory")
    if source is ParameterSource.DEFAULT and not root.exists():
        raise click.UsageError(
            f"there is no {directory} here; pass the directory that has your cases"
        )
    for folder in case.find_case_folders(root):
        outcome = updating.update_case(folder) if update else runner.check(folder)
        if folder != root.resolve():
            outcome = replace(outcome, name=folder.relative_to(root).as_posix())
        outcomes.append(outcome)
        if not as_json:
            _print_outcome(outcome)
            if not (outcome.passed or update):
                advice = f"inspect-db fixture check {quote(str(folder))} --update"
                if outcome.needs_upgrade:
                    click.echo(f"  To upgrade the queries and keep their rows, run: {advice}")
                elif updating.can_update(folder):
                    click.echo(f"  If the new results are right, run: {advice}")
    failed = sum(not outcome.passed for outcome in outcomes)
    updated = sum(outcome.is_updated for outcome in outcomes)
    if as_json:
        counts = {"passed": len(outcomes) - failed, "failed": failed}
        if update:
            counts["updated"] = updated
        cases = [_outcome_to_json(outcome, with_changes=update) for outcome in outcomes]
        write_json({**counts, "cases": cases})
    else:
        rewritten = f"{updated} updated, " if update else ""
        click.echo(
            f"{format_quantity(len(outcomes), 'case')}: {len(outcomes) - failed - updated} passed, "
            f"{rewritten}{failed} failed"
        )
    return 1 if failed else 0


def _print_outcome(outcome: Outcome) -> None:
    status = "passed" if outcome.passed else "FAILED"
    if outcome.is_updated:
        status = "updated"
    click.echo(f"{status}  {safe_text(outcome.name)}")
    for line in outcome.lines():
        click.echo(f"  {line}")
    # What case.json has but no code checks: ``must_not`` sentences, and other keys.
    for text in outcome.unchecked_sentences:
        click.echo(f"  not checked: must_not {safe_text(repr(text))}")
    if outcome.unchecked_expectations:
        click.echo(f"  not checked: {safe_text(', '.join(outcome.unchecked_expectations))}")


def _outcome_to_json(outcome: Outcome, *, with_changes: bool) -> dict[str, object]:
    document: dict[str, object] = {
        "name": outcome.name,
        "passed": outcome.passed,
        "differences": outcome.differences,
        "not_checked": outcome.not_checked,
    }
    if outcome.notes:
        document["notes"] = outcome.notes
    if with_changes:
        document |= {"changes": outcome.changes, "refusal": outcome.refusal}
    return document
