"""Store the assessment of a directory, or keep the one that an update finds.

An assessment can read logs again, so an update repeats it only if its *basis* has changed. That is
a digest of what it depends on. ``update.check`` has already compared the version of the program,
the path of the directory, the options and the configuration.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import apsw

from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.files import names_in
from cursus.host.room import Room
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from inspect_db.check.assessment import Assessment, Impact
from inspect_db.incident.verdict import assessment
from inspect_db.load.tables.findings import load_assessment
from inspect_db.load.tables.orphans import load_orphans
from inspect_db.load.writer import Writer

TABLES: Final = (*Assessment.__struct_fields__, "orphan_contents", "_assessed")
#: The whole impact if nothing was counted, as after a read error. The next attempt may succeed.
_UNCOUNTED: Final = (Impact(measure="possibly_missing", records=None, precision="unknown"),)


def assess(writer: Writer, evidence: LogDirectory, plan: Plan, config: StartupConfig) -> None:
    """Bring :data:`TABLES` up to date. The tables ``files`` and ``topics`` must be loaded."""
    connection = writer.connection
    # Taken first, so that a change during the assessment is noticed by the next update.
    facts = hashlib.sha256()
    for fact in (*_files(connection, evidence), *_judged(plan), *_surroundings(evidence)):
        facts.update(ascii(fact).encode())

    def basis() -> bytes:
        # Without the renames, the directory has another plan, in which the time may matter.
        renamed = connection.execute("select 1 from incidents where kind = 'renamed'").fetchall()
        return facts.digest() + (b"%d" % plan.as_of if renamed else b"")

    if connection.execute("select basis from _assessed").fetchall() == [(basis(),)]:
        return
    for table in TABLES:
        connection.execute(f"delete from {table}")
    found = assessment(evidence, plan, config)
    load_assessment(writer, found)
    compared = load_orphans(writer, evidence, plan)
    # Without an incident, the assessment costs nothing.
    if compared and found.incidents and found.impact != _UNCOUNTED:
        connection.execute("insert into _assessed values (?)", (basis(),))


def _files(connection: apsw.Connection, evidence: LogDirectory) -> Iterator[object]:
    """Each unpacking of an archive gives new inodes and times, so its digests are used."""
    return iter(
        connection.execute(
            "select path, type, mode, iif(type = 'file', size, 0), "
            "iif(type = 'file', mtime_ns, 0), content, "
            "iif(:copy and (content is not null or type != 'file' or size = 0), '', "
            "device || ' ' || inode || ' ' || ctime_ns) "
            "from files order by path",
            {"copy": evidence.location.is_copy},
        )
    )


def _judged(plan: Plan) -> Iterator[object]:
    """The assumed time is different in every update. It matters only through the findings."""
    yield plan.in_use, plan.verdict
    yield [(it.code, it.effect, it.path, it.position, it.message) for it in plan.findings]


def _surroundings(evidence: LogDirectory) -> Iterator[object]:
    """The commands of the way out name new files, and depend on what this user may do."""
    from inspect_db.bootstrap.steps import new_paths
    from inspect_db.incident import output_folder

    log_dir = os.path.realpath(evidence.log_dir)
    yield log_dir, evidence.location.is_copy, os.environ.get("HOME")
    yield os.geteuid(), os.getgroups(), os.access(log_dir, os.W_OK)
    most = output_folder.of_recovery(evidence).written + output_folder.LEAST
    for folder in output_folder.usual(log_dir):
        with suppress(OSError):
            # Free space changes all the time, but matters only while some route does not fit.
            room = Room.at(folder)
            yield (
                folder,
                output_folder.unfit(folder, log_dir),
                min(room.free, most + room.reserve()),
            )
            yield output_folder.can_rename(log_dir, folder)
            prefix = os.path.basename(new_paths(log_dir, folder, [""])[0])
            yield [name for name in names_in(folder) if name.startswith(prefix)]
