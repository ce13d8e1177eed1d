"""``inspect-db verdict``: check whether a broker would start."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from inspect_db.cli.options import as_of_option, config_option, evidence_argument, judgement_of
from inspect_db.cli.output import show, write_json

if TYPE_CHECKING:
    from cursus.replay.startup_config import StartupConfig


@click.command("verdict")
@evidence_argument
@click.option("--json", "as_json", is_flag=True, help="Print the whole verdict as JSON.")
@click.option("--all", "everything", is_flag=True, help="Print all findings and all actions.")
@config_option
@as_of_option
def command(
    log_dir: tuple[str, ...], as_json: bool, everything: bool, config: StartupConfig, as_of: int
) -> int:
    """Check whether a broker would start on LOG_DIR.

    This command checks the five startup steps of a broker. It reports the first problem
    and its position, lists the lost data, and says what to do. LOG_DIR can also be a tar or zip
    archive, JSON reports of `cursus-storage`, or a database.

    The exit code is 0 if the broker starts and has nothing to repair, 3 if it repairs files and
    then starts, 4 if it starts but data is missing, and 5 if it refuses to start. The exit code is
    6 if the result is undetermined: you have no permission to read a file, a file kept changing,
    or you have named only reports. It is 1 if LOG_DIR is neither a log directory nor empty.

    \b
    Example:
      inspect-db verdict /var/lib/cursus
    """
    from inspect_db import verdict

    judged = judgement_of(log_dir, config, as_of)
    if as_json:
        write_json(verdict.verdict_json(judged))
    else:
        show(verdict.page(judged, everything=everything))
    return verdict.EXIT_CODES[judged.verdict]
