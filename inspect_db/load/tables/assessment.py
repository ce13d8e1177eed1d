"""Store the assessment of a log directory: what happened, what is lost, and how to recover.

Each build simulates a broker's startup on the directory (``evidence``). The result, ``plan``, lists
single problems as *findings*. The assessment explains these as *incidents*, such as a crash, counts
the affected records (the *impact*), and proposes recovery steps. With it, topic directories that
the manifest does not declare (*orphans*) are compared with the live logs.

Both can read the logs again, which ``build --update`` should avoid. So the table ``_assessed``
stores a cache key, the *basis*: a digest of the files, the plan and the state of the host. If the
next update computes the same basis, the rows stay. The basis need not cover the program version,
the directory's path, the options or the configuration, because a change of these causes a full
build.
"""

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import apsw

from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.files import names_in
from cursus.host.room import DiskSpace
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from inspect_db.check.assessment import Assessment, Impact
from inspect_db.incident.verdict import compute_assessment
from inspect_db.load.tables.findings import load_assessment
from inspect_db.load.tables.orphans import load_orphans
from inspect_db.load.writer import Writer
lazy from inspect_db.bootstrap.steps import find_unused_paths
lazy from inspect_db.incident import output_folder

TABLES: Final = (*Assessment.__struct_fields__, "orphan_contents", "_assessed")
#: The impact if no records could be counted, as after a read error.
_UNCOUNTED: Final = (Impact(measure="possibly_missing", records=None, precision="unknown"),)


def update_assessment(
    writer: Writer, evidence: LogDirectory, plan: Plan, config: StartupConfig
) -> None:
    """Bring :data:`TABLES` up to date. The tables ``files`` and ``topics`` must be loaded."""
    connection = writer.connection
    # Taken first, so that a change during the assessment is noticed by the next update.
    inputs_digest = hashlib.sha256()
    for fact in (*_file_facts(connection), *_plan_facts(plan), *_host_facts(evidence)):
        inputs_digest.update(ascii(fact).encode())

    def compute_basis() -> bytes:
        # Renamed files are assessed by a second startup check under their original names. Its
        # findings are not in the digest, and may depend on the startup time.
        has_renames = connection.execute(
            "select 1 from incidents where kind = 'renamed'"
        ).fetchall()
        return inputs_digest.digest() + (b"%d" % plan.as_of if has_renames else b"")

    if connection.execute("select basis from _assessed").fetchall() == [(compute_basis(),)]:
        return
    for table in TABLES:
        connection.execute(f"delete from {table}")
    result = compute_assessment(evidence, plan, config)
    load_assessment(writer, result)
    orphans_compared = load_orphans(writer, evidence, plan)
    # Store no basis after a failure, because the next attempt may succeed. Without an incident,
    # none is needed, because repeating the assessment costs nothing.
    if orphans_compared and result.incidents and result.impact != _UNCOUNTED:
        connection.execute("insert into _assessed values (?)", (compute_basis(),))


def _file_facts(connection: apsw.Connection) -> Iterator[object]:
    """Return the state of each file, for the basis.

    A file of an archive has no inode or change time, so only its digest can show it unchanged.
    Without one, it gets a value that never recurs.
    """
    return iter(
        connection.execute(
            "select path, type, mode, iif(type = 'file', size, 0), "
            "iif(type = 'file', mtime_ns, 0), content, "
            "coalesce(device || ' ' || inode || ' ' || ctime_ns, "
            "iif(content is not null or type != 'file' or size = 0, '', random())) "
            "from files order by path"
        )
    )


def _plan_facts(plan: Plan) -> Iterator[object]:
    """Yield the result of the startup check, for the basis.

    The assumed startup time is left out. It differs in every update, and matters only through the
    findings.
    """
    yield plan.in_use, plan.verdict
    yield [
        (finding.code, finding.effect, finding.path, finding.position, finding.message)
        for finding in plan.findings
    ]


def _host_facts(evidence: LogDirectory) -> Iterator[object]:
    """Yield the facts outside the log directory on which the recovery steps depend.

    Their commands name new files, and depend on free space and on what this user may do.
    """
    log_dir = os.path.realpath(evidence.log_dir)
    yield log_dir, evidence.location.is_copy, os.environ.get("HOME")
    yield os.geteuid(), os.getgroups(), os.access(log_dir, os.W_OK)
    needed_bytes = output_folder.estimate_recovery(evidence).written + output_folder.MIN_FREE_BYTES
    for folder in output_folder.list_candidates(log_dir):
        with suppress(OSError):
            # Free space changes all the time, but matters only while some recovery procedure does
            # not fit.
            disk_space = DiskSpace.measure(folder)
            yield (
                folder,
                output_folder.why_unsuitable(folder, log_dir),
                min(disk_space.free, needed_bytes + disk_space.reserve()),
            )
            yield output_folder.can_rename(log_dir, folder)
            prefix = os.path.basename(find_unused_paths(log_dir, folder, [""])[0])
            yield [name for name in names_in(folder) if name.startswith(prefix)]
