"""Write the eight steps of a clean bootstrap for ``bootstrap-plan``, as POSIX shell commands.

People paste commands one by one, or all at once, and a shell continues after an error. So the
archive is begun only after the salvage has succeeded, and the deletion requires the archive.

A *clean bootstrap* empties a log directory and refills it through a new broker. The *salvage* saves
the readable records first, and ``fill_from`` are the backups from which it takes lost ones.
*Positions* are the committed offsets of consumer groups.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec

from cursus.console.display import safe_text
from cursus.console.shell import quote as quote
from cursus.formats.recovery import positions

_ENDINGS: Final = ("saved", "archive", "expected.json")
Steps = tuple[tuple[str, tuple[str, ...]], ...]


@dataclass(frozen=True, slots=True)
class Target:
    """The directory to empty, and everything else that the commands depend on.

    All paths are absolute. ``expect`` is the path of ``expected.json``, or ``None`` if the commands
    have to write that file.
    """

    log_dir: str
    backup_dir: str
    expect: str | None
    settings: Mapping[str, Any]
    has_records: bool
    later_release: bool
    fill_from: Sequence[str] = ()
    has_positions: bool = False


class Step(msgspec.Struct, frozen=True):
    """A step with one shell line. ``owner`` marks the step that restores the consumer offsets."""

    text: str
    command: str
    owner: bool = False


class _Commands(NamedTuple):
    """The commands. Those of ``save`` and of ``remove`` must be joined with ``&&``."""

    save: list[str]
    remove: list[str]
    fill: list[str]
    check: str
    positions: str | None


def _build_commands(target: Target) -> _Commands:
    log_dir = quote(target.log_dir)
    paths = new_paths(target.log_dir, target.backup_dir, _ENDINGS, target.expect)
    saved, archive, default_expect = map(quote, paths)
    expect = quote(target.expect) if target.expect else default_expect
    later = " --delete-later-release" * target.later_release
    check = f"inspect-db bootstrap-plan {log_dir}{later}"
    backup_options = "".join(f" --fill-from {quote(path)}" for path in target.fill_from)

    save = [] if target.expect else [f"{check}{backup_options} --expect {expect} >/dev/null"]
    if target.has_records:
        # Exit code 3 is usual for damaged storage. The archive keeps what salvage cannot read.
        save.append(
            f"{{ inspect-db salvage {log_dir}{backup_options} -o {saved} || [ $? -eq 3 ]; }}"
        )
    replace = f"cursus replace --log-dir {log_dir} --archive {archive}{later}"
    save.append(f"{replace} --archive-only --execute")
    remove = [f"test -d {archive}", f"{replace} --execute"]
    broker, url_options = addresses(target.settings)
    fill = [f"cursus {noun}{broker} --from {expect}" for noun in ("topic create", "group register")]
    if target.has_records:
        fill = [f"cursus restore {saved}{broker} --expect {expect} --execute"]
    file = quote(os.path.join(paths[0], positions.FILE_NAME))
    apply = f"cursus offset reset{broker} --from {file} --execute"
    return _Commands(
        save,
        remove,
        fill,
        f"inspect-db bootstrap-check{broker}{url_options} --expect {expect}",
        apply if target.has_records and target.has_positions else None,
    )


def route(target: Target) -> tuple[Step, ...]:
    """Return only the steps that change something, for scripts. They need no terminal."""
    commands = _build_commands(target)
    # Exit code 3 means that the restore has left something out, and has named it.
    fill = " && ".join(commands.fill) + " || [ $? -eq 3 ]" * target.has_records
    copies = " and fill their gaps" * bool(target.fill_from)
    return (
        Step("Stop the applications and the broker.", "systemctl stop cursus"),
        Step(f"Save the records{copies}, and archive the directory.", " && ".join(commands.save)),
        Step("Empty the directory. All data in it will be gone.", " && ".join(commands.remove)),
        Step("Start the broker.", "systemctl start cursus"),
        Step(f"Restore the topics, groups and records.{_advise_on_access(target)}", fill),
        *filter(None, [owner_step(target)]),
    )


def owner_step(target: Target) -> Step | None:
    """Return the step that restores the consumer offsets, or ``None`` if no group has any."""
    command = _build_commands(target).positions
    text = "Restore the consumer offsets before you start any consumer."
    text += warn_of_address(target.settings) + advise_on_client_access(target.settings)
    return None if command is None else Step(text, command, owner=True)


def advise_on_client_access(settings: Mapping[str, Any]) -> str:
    """Say which TLS and login options a client needs. The broker's settings lack their files."""
    text = ""
    if settings.get("use_tls"):
        text += " Add --ca if the certificate is from a private authority."
    if settings.get("enable_sasl"):
        text += " Add --principal and --token-file of a user who may read the groups' topics."
    return text


def steps(target: Target, *, safe: bool) -> Steps:
    """Return the text and the commands of each step."""
    log_dir, commands = quote(target.log_dir), _build_commands(target)
    withheld = ("# this command is shown only if all checks pass",)
    return (
        ("Stop the broker and every application that can write here.", ("systemctl stop cursus",)),
        (
            f"Check that this is the right directory: {safe_text(target.log_dir)}",
            (f"inspect-db verdict {log_dir}",),
        ),
        ("Confirm that it belongs to this broker only.", (f"ls -la {log_dir}",)),
        (
            "Save the records, and archive the directory. Read the report of `salvage`, because "
            "anything that it cannot save remains only in the archive. If a command fails, run "
            "`bootstrap-plan` again.",
            (" &&\n       ".join(commands.save),) if safe else withheld,
        ),
        (
            "Empty the directory. All data in the directory will be gone. The command "
            "deletes only if the checks still pass and the archive is identical. Only the lock "
            "file and unrelated files remain.",
            (" && ".join(commands.remove), f"ls -A {log_dir}") if safe else withheld,
        ),
        (_describe_restore_step(target), ("systemctl start cursus", *commands.fill)),
        (_describe_check_step(target.settings), (commands.check,)),
        (
            "Restart the broker when the check asks for it. The check then verifies a test commit.",
            ("systemctl restart cursus",),
        ),
    )


def addresses(settings: Mapping[str, Any]) -> tuple[str, str]:
    """Return the options for the broker's address, and those for its health and metrics URLs."""
    host = str(settings.get("host") or "")
    host = "localhost" if host in {"", "0.0.0.0", "::"} else f"[{host}]" if ":" in host else host
    port = settings.get("broker_port", 9000)
    address = f"{host}:{port}"
    # The certificate has the name that clients use, and seldom the address of the interface.
    name = settings.get("advertised_client_host") or settings.get("advertised_host")
    if name and settings.get("use_tls"):
        name = f"[{name}]" if ":" in name and not name.startswith("[") else name
        address = f"{name}:{settings.get('advertised_broker_port') or port}"
    # Without a configuration, the operator's profile or CURSUS_BROKER knows the address best.
    broker = f" --broker {quote(address)}" if settings else ""
    broker += " --tls" if settings.get("use_tls") else ""
    url_options = "".join(
        f" {flag} {quote(f'http://{host}:{settings[key]}/{page}')}"
        for flag, key, page in (
            ("--health", "health_check_port", "ready"),
            ("--metrics", "exporter_port", "metrics"),
        )
        if key in settings
    )
    return broker, url_options


def warn_of_address(settings: Mapping[str, Any]) -> str:
    """The warning that :func:`addresses` may lead to another broker, with a space before it."""
    if not settings:
        return " Add --broker HOST:PORT, or this goes to your default broker, often localhost:9000."
    if "broker_port" not in settings:
        return " Check the port in --broker: --config has no broker_port."
    return ""


def _describe_restore_step(target: Target) -> str:
    text = (
        "Start the current broker, and create topics and groups. Read the expected.json file first."
    )
    if target.has_records:
        text = (
            "Start the current broker, and restore the topics, groups and records. Read the "
            "expected.json file first. Without --execute, `cursus restore` only prints its plan."
        )
    return text + _advise_on_access(target)


def _describe_check_step(settings: Mapping[str, Any]) -> str:
    text = "Check the new broker." + warn_of_address(settings)
    if "health_check_port" not in settings:
        text += " Add --health URL if /ready is not on port 9080."
    if "exporter_port" not in settings:
        text += " Add --metrics URL if /metrics is not on port 9100."
    return text


def _advise_on_access(target: Target) -> str:
    text = warn_of_address(target.settings)
    if target.settings.get("use_tls"):
        text += " From here on, add --ca if the certificate is from a private authority."
    if target.settings.get("enable_sasl"):
        text += " Set CURSUS_PRINCIPAL and CURSUS_TOKEN to log in."
    return text


def new_paths(
    log_dir: str, folder: str, endings: Sequence[str], taken: str | None = None
) -> list[str]:
    """Return an unused path in ``folder`` for each ending, so that no earlier output is changed."""
    name = re.sub(r"[^A-Za-z0-9_.-]+", "_", os.path.basename(log_dir))[:100].lstrip(".-")
    stem = os.path.join(folder, name or "cursus")
    choices = ([f"{stem}{f'-{n}' if n > 1 else ''}-{end}" for end in endings] for n in count(1))
    return next(
        paths for paths in choices if not any(map(os.path.lexists, paths)) and taken not in paths
    )
