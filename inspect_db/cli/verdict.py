"""``inspect-db verdict``: check whether a broker would start."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from inspect_db.cli.options import PATH, as_of_option, config_option, refuse_other_judgement
from inspect_db.cli.output import show, write_json

if TYPE_CHECKING:
    from cursus.replay.startup_config import StartupConfig


@click.command("verdict")
@click.argument("log_dir", type=PATH)
@click.option("--json", "as_json", is_flag=True, help="Print the whole verdict as JSON.")
@click.option("--all", "everything", is_flag=True, help="Print all findings and all actions.")
@config_option
@as_of_option
def command(
    log_dir: str, as_json: bool, everything: bool, config: StartupConfig, as_of: int
) -> int:
    """Check whether a broker would start on LOG_DIR.

    This command checks the five startup steps of a broker. It reports the first problem
    and its position, lists the lost data, and says what to do. LOG_DIR can also be a database.

    The exit code is 0 if the broker starts and has nothing to repair, 3 if it repairs files and
    then starts, 4 if it starts but data is missing, and 5 if it refuses to start. The exit code is
    6 if the result is undetermined: either you have no permission to read a file, or a file kept
    changing. It is 1 if LOG_DIR is neither a log directory nor empty.

    \b
    Example:
      inspect-db verdict /var/lib/cursus
    """
    from inspect_db import judging, verdict

    if judging.is_database(log_dir):
        refuse_other_judgement()
    judged = judging.judge(log_dir, config, as_of)
    if as_json:
        write_json(verdict.verdict_json(judged))
    else:
        show(verdict.page(judged, everything=everything))
    return verdict.EXIT_CODES[judged.verdict]
