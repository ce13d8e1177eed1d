"""What the user asks of ``cursus repair``, and the check of the paths in it."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from cursus import layout
from cursus.backup.editing import EditError
from cursus.console.shell import quote
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.copies import list_copies
from cursus.evidence.detect import recognise
from cursus.evidence.fs.deleted_files import list_deleted_files
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import find_side, name_current_backup
from cursus.settings.table import Config


@dataclass(frozen=True, slots=True)
class Request:
    """The options. ``settings`` are from the broker's ``config_file``.

    ``sources`` are the copies that the user has named, and ``series`` is the configured one.
    """

    log_dir: str
    sources: Sequence[str] = ()
    archive: str | None = None
    execute: bool = False
    config_file: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    accept_loss: bool = False
    series: str | None = None
    no_backups: bool = False
    same_topics: Sequence[str] = ()

    @property
    def config(self) -> Config | None:
        """The broker's configuration, if it is known."""
        return Config(**self.settings) if self.config_file else None

    def format_command(self, *, accept_loss: bool) -> str:
        """Return the command that makes the changes."""
        options = [("--log-dir", self.log_dir), ("--config", self.config_file)]
        options += (("--from", path) for path in self.sources)
        options += (("--same-topic", topic) for topic in self.same_topics)
        options.append(("--archive", self.archive))
        words = [f"{flag} {quote(value)}" for flag, value in options if value is not None]
        words += ["--no-backups"] if self.no_backups else []
        words += ["--execute", "--accept-loss"] if accept_loss else ["--execute"]
        return " ".join(["cursus repair", *words])

    def check_paths(self) -> str:
        """Return the real path of the log directory, unless it must not even get a lock file.

        Raises ``EditError`` and ``OSError``.
        """
        if not self.log_dir.strip():
            raise EditError("the name of the log directory is empty")
        path = os.path.realpath(self.log_dir)
        names = os.listdir(path)
        is_live_copy = name_current_backup(path) != path or find_side(path)
        # A copy of a backup looks the same until a broker has run on it.
        is_configured = os.path.realpath(self.settings.get("log_dir") or os.sep) == path
        if is_live_copy or (is_unused_backup(path) and not is_configured):
            raise EditError(
                f"{self.log_dir} is {'a live copy' if is_live_copy else 'a backup'}, which must "
                "stay as it is. Pass it as --from, and the broker's own directory as --log-dir. "
                "To repair this one, first restore it with `cursus replace`"
            )
        is_recognised = layout.MANIFEST in names or layout.GUARD in names
        if not is_recognised and (mistake := recognise(path).wrong_path_message):
            raise EditError(mistake)
        for source in self.sources:
            if not source.strip():
                raise EditError("the path after --from is empty; is a variable not set?")
            if any(is_inside(it.path, path) for it in list_copies(source)):
                raise EditError("the originals must come from a copy outside the log directory")
        if list_deleted_files(path):
            raise EditError(
                "the running broker still has files open that another program has deleted. Do not "
                "stop it yet, but follow the steps of `inspect-db verdict`"
            )
        return path
