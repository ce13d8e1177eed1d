"""Check the paths of ``cursus replace``, and find out how far an earlier run with them has come."""

import os
from typing import Literal

from cursus.backup.guard import Guard
from cursus.backup.trees import ReplaceError
from cursus.evidence import ownership
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import find_side
from cursus.formats.recovery.replace_record import ReplaceRecord

#: Where a run starts: steps 1, 3, 5 and 7 of the table above, or after the end. Only ``beginning``
#: and ``done`` have no armed guard.
Stage = Literal["beginning", "archiving", "copying", "placing", "done"]


def resolve_paths(log_dir: str, source: str | None, archive: str) -> ReplaceRecord:
    """Resolve the three paths, and check that they are usable and do not overlap."""
    arguments = {"--log-dir": log_dir, "--with": source, "--archive": archive}
    if blank := [flag for flag, path in arguments.items() if path is not None and not path.strip()]:
        raise ReplaceError(f"the path after {blank[0]} is empty; is a variable not set?")
    resolved = {
        flag: os.path.realpath(path) for flag, path in arguments.items() if path is not None
    }
    if problem := ownership.explain_protected_path(resolved["--log-dir"]):
        raise ReplaceError(problem)
    if find_side(resolved["--log-dir"]):
        raise ReplaceError(f"{log_dir} is a live copy. Pass the broker's directory as --log-dir")
    if not os.path.isdir(resolved["--log-dir"]):
        raise ReplaceError(f"{log_dir} is not a directory. Create it for the broker's account")
    for flag_outside, path in resolved.items():
        for flag_inside, other in resolved.items():
            if flag_inside != flag_outside and is_inside(other, path):
                raise ReplaceError(f"{flag_outside} {path} and {flag_inside} {other} overlap")
    if not os.path.isdir(archive_parent := os.path.dirname(resolved["--archive"])):
        raise ReplaceError(f"{archive_parent} is not a directory. Create it first")
    return ReplaceRecord(
        "log_dir", resolved["--log-dir"], resolved["--archive"], resolved.get("--with")
    )


def detect_stage(
    guard: Guard, paths: ReplaceRecord, config_file: str | None, *, archive_only: bool
) -> Stage:
    """Find the step at which to continue. Check that the arguments match the earlier run."""
    if not guard.is_armed:
        return "beginning"
    stored = guard.read_record()
    stage: Stage = "archiving"
    if os.path.lexists(guard.new_path):
        stage = "placing"
    elif os.path.lexists(guard.copying_path):
        stage = "copying"
    # An unfinished archive has a guard too, but with another role.
    if stored is not None and stored.role != "log_dir":
        raise ReplaceError(f"{paths.log_dir} is an unfinished archive of {stored.log_dir}")
    if archive_only or (stored is not None and not _can_resume(stored, paths, stage)):
        command = (
            stored.format_command(paths.log_dir, config_file) if stored else "the same command"
        )
        raise ReplaceError(
            f"an earlier replacement of {paths.log_dir} is unfinished. Finish it with: {command}"
        )
    if stage == "archiving" and not os.path.lexists(paths.archive):
        raise ReplaceError(
            f"{paths.archive} is gone, but old files may have been moved there. Mount its disk "
            "again. If it is permanently lost, create an empty directory of this name"
        )
    return stage


def _can_resume(stored: ReplaceRecord, paths: ReplaceRecord, stage: Stage) -> bool:
    """Can a run with ``paths`` finish the interrupted run that has stored its own paths?"""
    # If the source is lost, another one can take its place until it has been copied.
    may_change_source = stage != "placing" and paths.source is not None
    source_fits = stored.source == paths.source or may_change_source
    # A volume can be mounted elsewhere by now. The content of the archive is checked later.
    archive_fits = stored.archive == paths.archive or (
        os.path.isdir(paths.archive) and bool(os.listdir(paths.archive))
    )
    return source_fits and archive_fits
