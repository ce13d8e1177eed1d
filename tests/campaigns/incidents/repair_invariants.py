"""The invariant of ``advice.py`` for ``cursus repair``: a fresh copy undoes all damage to logs."""

import copy
import json

from campaigns.incidents.history import Files, copy_of
from campaigns.incidents.offset_invariants import is_about_retention
from campaigns.incidents.recovery import Operator
from cursus import layout


def has_only_damaged_logs(files: Files, undamaged: Files) -> bool:
    """Do the two differ, and only in logs that have checksums, and that have not grown?"""
    names = {name for name in files | undamaged if files.get(name) != undamaged.get(name)}
    return bool(names) and all(
        name.endswith(".log")
        and layout.checksums_of_log(name) in undamaged
        and files.get(name, (b"", 0))[1] <= undamaged[name][1]
        for name in names
    )


def list_differing_files(found: Files, expected: Files) -> list[str]:
    """A repair creates the lock file if the directory has none, and adds lines to the history."""
    names = (found | expected).keys() - {layout.LOG_DIR_LOCK}
    before, after = (it.get(layout.RESTORE_HISTORY, (b"", 0))[0] for it in (expected, found))
    added = after.removeprefix(before).splitlines()
    if after.startswith(before) and all(b'"kind":"repair"' in line for line in added):
        names -= {layout.RESTORE_HISTORY}
    return sorted(name for name in names if found.get(name) != expected.get(name))


def a_fresh_copy_undoes_the_damage(scenario, work, counts):
    """The steps must use the repair, which must restore every byte."""
    undamaged = scenario.days.stops[-1]
    if scenario.full or scenario.forbidden:
        return
    if not has_only_damaged_logs(scenario.files, undamaged.files):
        return
    counts["repairs from a fresh copy"] += 1
    with_copy = copy.copy(scenario)
    with_copy.named = [undamaged]
    work.mkdir()
    operator = Operator(work, with_copy, has_archives=False)
    commands = [it["command"] for it in json.loads(operator.verdict())["way_out"] if it["command"]]
    programs = [" ".join(it.split()[:2]) for it in commands]
    if programs != ["systemctl stop", "cursus repair", "systemctl start"]:
        yield f"with a fresh copy, the steps are {programs}"
        return
    operator.take_all([{"command": commands[1]}])
    if operator.refusal and not is_about_retention(scenario, operator.refusal):
        yield f"with a fresh copy, the repair demands --accept-loss: {operator.refusal[:600]}"
    if differing := list_differing_files(copy_of(operator.logs), undamaged.files):
        yield f"after a repair from a fresh copy, these files differ: {differing}"
