"""The eight steps of a clean bootstrap, as commands for a POSIX shell with GNU tools.

People paste commands one by one, or all at once, and a shell continues after an error. So the
deletion is one line that proves its own conditions, and the archive gets its final name only after
every part of the backup has succeeded.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec

from cursus import layout
from cursus.formats import positions
from cursus.formats.display import safe_text

_ENDINGS: Final = ("saved", "partial", "archive", "expected.json")
Steps = tuple[tuple[str, tuple[str, ...]], ...]


@dataclass(frozen=True, slots=True)
class Target:
    """What the commands depend on. All paths are absolute, except those in ``litter``.

    ``expect`` is the file of expectations, or ``None`` if the commands have to write one.
    """

    log_dir: str
    backup_dir: str
    expect: str | None
    settings: Mapping[str, Any]
    litter: Sequence[str]
    has_records: bool
    has_lock: bool
    later_release: bool
    fill_from: Sequence[str] = ()
    has_positions: bool = False


class Step(msgspec.Struct, frozen=True):
    """One shell line. ``owner`` marks the step that is outside the supported bootstrap."""

    text: str
    command: str
    owner: bool = False


class _Lines(NamedTuple):
    """The commands. Those of ``save`` and of ``remove`` must be joined with ``&&``."""

    save: list[str]
    remove: list[str]
    fill: list[str]
    check: str
    positions: str | None


def _lines(target: Target) -> _Lines:
    here = quote(target.log_dir)
    paths = new_paths(target.log_dir, target.backup_dir, _ENDINGS, target.expect)
    saved, partial, archive, written = map(quote, paths)
    expect = quote(target.expect) if target.expect else written
    check = f"inspect-db bootstrap-plan {here}" + " --delete-later-release" * target.later_release
    copies = "".join(f" --fill-from {quote(path)}" for path in target.fill_from)

    save = [] if target.expect else [f"{check}{copies} --expect {expect} >/dev/null"]
    if target.has_records:
        # Exit code 3 is usual for damaged storage. The archive keeps what salvage cannot read.
        save.append(f"{{ inspect-db salvage {here}{copies} -o {saved} || [ $? -eq 3 ]; }}")
    save += [
        f"mkdir -m 700 {partial}",
        # find would replace {} in a path that follows -exec.
        f"(cd {partial} && {_find_unit(target)} -exec cp -a -t . {{}} +)",
        f"chmod -R a-w {partial}",
        f"mv -T {partial} {archive}",
    ]
    excluded = "".join(f" -x {pattern}" for pattern in _top_litter(target))
    remove = [
        f"{check} >/dev/null",
        f"diff -rq --no-dereference{excluded} {here} {archive}",
        f"sync -f {archive}",
        _delete(target),
    ]
    broker, pages = addresses(target.settings)
    fill = [f"cursus {noun}{broker} --from {expect}" for noun in ("topic create", "group register")]
    if target.has_records:
        fill = [f"cursus restore {saved}{broker} --expect {expect} --execute"]
    file = quote(os.path.join(paths[0], positions.FILE_NAME))
    apply = f"cursus offset reset{broker} --from {file} --execute"
    return _Lines(
        save,
        remove,
        fill,
        f"inspect-db bootstrap-check{broker}{pages} --expect {expect}",
        apply if target.has_records and target.has_positions else None,
    )


def route(target: Target) -> tuple[Step, ...]:
    """The steps that change something, with short texts. They need no terminal."""
    lines = _lines(target)
    # Exit code 3 means that the restore has left something out, and has named it.
    fill = " && ".join(lines.fill) + " || [ $? -eq 3 ]" * target.has_records
    copies = " and fill their gaps" * bool(target.fill_from)
    return (
        Step("Stop the applications and the broker.", "systemctl stop cursus"),
        Step(f"Save the records{copies}, and archive the directory.", " && ".join(lines.save)),
        Step("Empty the directory. All data in it will be gone.", " && ".join(lines.remove)),
        Step("Start the broker.", "systemctl start cursus"),
        Step(f"Restore the topics, groups and records.{_about_access(target)}", fill),
        *filter(None, [owner_step(target)]),
    )


def owner_step(target: Target) -> Step | None:
    """The step that applies the positions of all groups, or ``None`` if no group has any."""
    command = _lines(target).positions
    text = "Outside the supported bootstrap: the application's owner lets the groups continue."
    if target.settings.get("enable_sasl"):
        text += " Use a login that may read their topics."
    return None if command is None else Step(text, command, owner=True)


def steps(target: Target, *, safe: bool) -> Steps:
    """Return the text and the commands of each step."""
    here, lines = quote(target.log_dir), _lines(target)
    withheld = ("# this command is shown only if all checks pass",)
    rest = "Only the litter may remain." if target.litter else "Nothing may remain."
    return (
        ("Stop the broker and every application that can write here.", ("systemctl stop cursus",)),
        (
            f"This is the exact directory: {safe_text(target.log_dir)}",
            (f"inspect-db verdict {here}",),
        ),
        ("Confirm that it belongs to this broker only.", (f"ls -la {here}",)),
        (
            "Save the records, and archive the directory. Read the report of salvage: "
            "what it cannot save remains only in the archive. After an error, print a new plan.",
            (" &&\n       ".join(lines.save),) if safe else withheld,
        ),
        (
            "Remove everything together. All data in the directory will be gone. The command "
            f"deletes only if the checks still pass and the archive is identical. {rest}",
            (" && ".join(lines.remove), f"ls -A {here}") if safe else withheld,
        ),
        (_about_new_broker(target), ("systemctl start cursus", *lines.fill)),
        ("Check the new broker.", (lines.check,)),
        (
            "Restart the broker when the check asks for it; it compares a test commit.",
            ("systemctl restart cursus",),
        ),
    )


def addresses(settings: Mapping[str, Any]) -> tuple[str, str]:
    """The options for the broker, and those for its health and metrics pages."""
    host = str(settings.get("host") or "")
    host = "localhost" if host in {"", "0.0.0.0", "::"} else f"[{host}]" if ":" in host else host
    address = f"{host}:{settings.get('broker_port', 9000)}"
    # Without a configuration, the operator's profile or CURSUS_BROKER knows the address best.
    broker = f" --broker {quote(address)}" if settings else ""
    broker += " --tls" if settings.get("use_tls") else ""
    pages = "".join(
        f" {flag} {quote(f'http://{host}:{settings[key]}/{page}')}"
        for flag, key, page in (
            ("--health", "health_check_port", "ready"),
            ("--metrics", "exporter_port", "metrics"),
        )
        if key in settings
    )
    return broker, pages


def _about_new_broker(target: Target) -> str:
    text = "Start the current broker, and create topics and groups. Read the file first."
    if target.has_records:
        text = (
            "Start the current broker, and restore the topics, groups and records. Read the file "
            "of expectations first. Without --execute, the restore prints only its plan."
        )
    return text + _about_access(target)


def _about_access(target: Target) -> str:
    text = ""
    if target.settings.get("use_tls"):
        text += " From here on, add --ca if the certificate is from a private authority."
    if target.settings.get("enable_sasl"):
        text += " Set CURSUS_PRINCIPAL and CURSUS_TOKEN to log in."
    return text


def new_paths(
    log_dir: str, folder: str, endings: Sequence[str], taken: str | None = None
) -> list[str]:
    """Paths that do not exist yet, so that an earlier backup is never changed."""
    name = re.sub(r"[^A-Za-z0-9_.-]+", "_", os.path.basename(log_dir))[:100].lstrip(".-")
    stem = os.path.join(folder, name or "cursus")
    choices = ([f"{stem}{f'-{n}' if n > 1 else ''}-{end}" for end in endings] for n in count(1))
    return next(
        paths for paths in choices if not any(map(os.path.lexists, paths)) and taken not in paths
    )


def _top_litter(target: Target) -> list[str]:
    """Quoted patterns, each of which matches one name of litter at the top level."""
    names = (path for path in target.litter if "/" not in path)
    return [quote(re.sub(r"[\\*?\[]", r"\\\g<0>", name)) for name in names]


def _find_unit(target: Target) -> str:
    """Select the top level without entering litter. Usually only root can read ``lost+found``."""
    others = "".join(f" ! -name {pattern}" for pattern in _top_litter(target))
    return f"find {quote(target.log_dir)} -mindepth 1 -maxdepth 1{others}"


def _delete(target: Target) -> str:
    if not target.litter:
        command = f"find {quote(target.log_dir)} -xdev -mindepth 1 -delete"
    elif all("/" not in path for path in target.litter):
        command = f"{_find_unit(target)} -exec rm -rf --one-file-system {{}} +"
    else:
        kept = "".join(f' ! -name "{pattern}"' for pattern in layout.LITTER_FILES)
        inner = rf'find "$@" -xdev \( -type d -empty -o -type f{kept} \) -delete'
        command = f"{_find_unit(target)} -exec sh -c {quote(inner)} sh {{}} +"
    # A supervisor may have started the broker again during the comparison.
    lock = quote(os.path.join(target.log_dir, layout.LOG_DIR_LOCK))
    return f"flock -n {lock} {command}" if target.has_lock else command


def quote(word: str) -> str:
    """Quote a word for a shell, so that it also survives a terminal and the clipboard."""
    body = word.rstrip("\n")  # command substitution would drop these
    if body.isprintable():
        return shlex.quote(word)
    escaped = re.sub(rb"[^A-Za-z0-9/._]", lambda at: b"\\%03o" % at[0][0], os.fsencode(body))
    tail = shlex.quote(word[len(body) :]) if body != word else ""
    return f"\"$(printf '{escaped.decode()}')\"{tail}"
