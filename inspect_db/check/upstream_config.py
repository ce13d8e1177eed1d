"""Read ``--config`` for a directory that a later upstream release wrote.

The file is then that broker's. Only some of its settings are known, so what this project's broker
would reject in the file is no mistake. It is named, because nothing has checked it.
"""

from contextlib import suppress
from dataclasses import replace

from cursus.console.name_lists import join_with_and
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.replay.release import later_format
from cursus.replay.survey.manifest import replay_manifest
from cursus.settings.keys import CLUSTER_MODE_KEY
from cursus.settings.load import LoadedConfig
from inspect_db import sources
from inspect_db.failure import Failure


def adapt_to_writer(loaded: LoadedConfig, path: str | None) -> LoadedConfig:
    """Withdraw this broker's objections, if upstream wrote the evidence at ``path``."""
    # The rules of the verdict are those of a standalone broker.
    is_cluster = any(CLUSTER_MODE_KEY in problem.keys for problem in loaded.problems)
    # An archive is unpacked a second time only if this broker objects to the file.
    if path is None or is_cluster or not (loaded.warnings and _is_of_upstream(path)):
        return loaded
    names = join_with_and(loaded.unused_names)
    warning = f"this release cannot check {names}, and assumes that upstream Cursus accepts that"
    warnings = (warning,) if loaded.unused_names else ()
    return replace(loaded, problems=(), warnings=warnings)


def _is_of_upstream(path: str) -> bool:
    """Decide without reading a log. The command itself reports a path that cannot be read."""
    with (
        suppress(Failure, LogDirectoryError),
        sources.open_source(path) as source,
        LogDirectory.at(source.require_files()) as evidence,
    ):
        manifest = replay_manifest(evidence)
        if manifest.definitions and not manifest.later:
            return False
        return any(map(later_format, (*manifest.findings, *evidence.walk_findings)))
    return False
