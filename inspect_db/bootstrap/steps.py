"""Write the eight steps of a clean bootstrap for ``bootstrap-plan``, as POSIX shell commands.

People paste commands one by one, or all at once, and a shell continues after an error. So the
archive is begun only after the salvage has succeeded, and the deletion requires the archive.

A *clean bootstrap* empties a log directory and refills it through a new broker. The *salvage* saves
the readable records first, and ``fill_from`` are the backups from which it takes lost ones.
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from cursus.console.display import safe_text
from cursus.console.shell import quote as quote
from cursus.formats.recovery import positions
from cursus.settings.table import EVERY_INTERFACE

_OUTPUT_SUFFIXES: Final = ("saved", "archive", "expected.json")
#: ``salvage`` and ``restore`` exit with 3 if they have left something out, and have named it.
_ACCEPT_INCOMPLETE: Final = " || [ $? -eq 3 ]"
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
    has_consumer_offsets: bool = False
    has_closed_topics: bool = False


class Step(msgspec.Struct, frozen=True):
    """A step with one shell line."""

    text: str
    command: str
    restores_offsets: bool = msgspec.field(default=False, name="owner")


class _Commands(NamedTuple):
    """The commands. Those of ``save`` and of ``remove`` must be joined with ``&&``."""

    save: list[str]
    remove: list[str]
    restore: list[str]
    check: str
    reset_offsets: str | None


def _build_commands(target: Target) -> _Commands:
    log_dir = quote(target.log_dir)
    salvage_path, archive_path, default_expect = find_unused_paths(
        target.log_dir, target.backup_dir, _OUTPUT_SUFFIXES, target.expect
    )
    salvage_dir = quote(salvage_path)
    archive = quote(archive_path)
    expect = quote(target.expect or default_expect)
    later_flag = " --delete-later-release" if target.later_release else ""
    backup_options = "".join(f" --fill-from {quote(path)}" for path in target.fill_from)
    broker, url_options = format_address_options(target.settings)
    replace = f"cursus replace --log-dir {log_dir} --archive {archive}{later_flag}"

    save = []
    if not target.expect:
        plan = f"inspect-db bootstrap-plan {log_dir}{later_flag}{backup_options}"
        save.append(f"{plan} --expect {expect} >/dev/null")
    if target.has_records:
        # Damaged storage is seldom complete. The archive keeps what salvage cannot read.
        salvage = f"inspect-db salvage {log_dir}{backup_options} -o {salvage_dir}"
        save.append(f"{{ {salvage}{_ACCEPT_INCOMPLETE}; }}")
        # The runbook's check demands empty offsets, so a later step commits them.
        later = " --no-commit-offsets" if target.has_consumer_offsets else ""
        restore = [f"cursus restore {salvage_dir}{broker} --expect {expect}{later} --execute"]
    else:
        restore = [
            f"cursus topic create{broker} --from {expect}",
            f"cursus group register{broker} --from {expect}",
        ]
    save.append(f"{replace} --archive-only --execute")

    reset_offsets = None
    if target.has_records and target.has_consumer_offsets:
        offsets_file = quote(os.path.join(salvage_path, positions.FILE_NAME))
        reset_offsets = f"cursus offset reset{broker} --from {offsets_file} --execute"
    return _Commands(
        save=save,
        remove=[f"test -d {archive}", f"{replace} --execute"],
        restore=restore,
        check=f"inspect-db bootstrap-check{broker}{url_options} --expect {expect}",
        reset_offsets=reset_offsets,
    )


def list_script_steps(target: Target) -> tuple[Step, ...]:
    """Return only the steps that change something, for scripts. They need no terminal."""
    commands = _build_commands(target)
    restore = " && ".join(commands.restore)
    if target.has_records:
        restore += _ACCEPT_INCOMPLETE
    and_fill = " and fill their gaps" if target.fill_from else ""
    steps = [
        Step("Stop the applications and the broker.", "systemctl stop cursus"),
        Step(f"Save the records{and_fill}, and archive the directory.", " && ".join(commands.save)),
        Step("Empty the directory. All data in it will be gone.", " && ".join(commands.remove)),
        Step("Start the broker.", "systemctl start cursus"),
        Step(f"Restore the topics, groups and records.{_advise_on_access(target)}", restore),
    ]
    if offsets_step := build_offsets_step(target):
        steps.append(offsets_step)
    return tuple(steps)


def build_offsets_step(target: Target) -> Step | None:
    """Return the step that restores the consumer offsets, or ``None`` if no group has any."""
    command = _build_commands(target).reset_offsets
    text = "Restore the consumer offsets before you start any consumer."
    text += warn_of_address(target.settings) + advise_on_client_access(target.settings)
    return None if command is None else Step(text, command, restores_offsets=True)


def advise_on_client_access(settings: Mapping[str, Any]) -> str:
    """Say which TLS and login options a client needs. The broker's settings lack their files."""
    text = ""
    if settings.get("use_tls"):
        text += " Add --ca if the certificate is from a private authority."
    if settings.get("enable_sasl"):
        text += " Add --principal and --token-file of a user who may read the groups' topics."
    return text


def list_manual_steps(target: Target, *, safe: bool) -> Steps:
    """Return the text and the commands of each step."""
    log_dir = quote(target.log_dir)
    commands = _build_commands(target)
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
        (_describe_restore_step(target), ("systemctl start cursus", *commands.restore)),
        (_describe_check_step(target), (commands.check,)),
        (
            "Restart the broker when the check asks for it. The check then verifies a test commit.",
            ("systemctl restart cursus",),
        ),
    )


class AddressOptions(NamedTuple):
    """Command-line options, each with a leading space."""

    broker: str
    health_and_metrics: str


def format_address_options(settings: Mapping[str, Any]) -> AddressOptions:
    """Return the options with which a client reaches the broker that has these settings."""
    port = settings.get("broker_port", 9000)
    address = f"{_format_host(settings, 'host')}:{port}"
    # The certificate has the name that clients use, and seldom the address of the interface.
    name = settings.get("advertised_client_host") or settings.get("advertised_host")
    if name and settings.get("use_tls"):
        name = f"[{name}]" if ":" in name and not name.startswith("[") else name
        address = f"{name}:{settings.get('advertised_broker_port') or port}"
    # Without a configuration, the operator's profile or CURSUS_BROKER knows the address best.
    broker = f" --broker {quote(address)}" if settings else ""
    broker += " --tls" if settings.get("use_tls") else ""
    host = _format_host(settings, "monitoring_host")
    url_options = ""
    if "health_check_port" in settings:
        url_options += " --health " + quote(f"http://{host}:{settings['health_check_port']}/ready")
    if "exporter_port" in settings:
        url_options += " --metrics " + quote(f"http://{host}:{settings['exporter_port']}/metrics")
    return AddressOptions(broker, url_options)


def _format_host(settings: Mapping[str, Any], key: str) -> str:
    host = str(settings.get(key) or "")
    if not host or host in EVERY_INTERFACE:
        return "localhost"
    return f"[{host}]" if ":" in host else host


def warn_of_address(settings: Mapping[str, Any]) -> str:
    """Return a warning, with a leading space, if the commands may reach another broker."""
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


def _describe_check_step(target: Target) -> str:
    settings = target.settings
    text = "Check the new broker." + warn_of_address(settings)
    if "health_check_port" not in settings:
        text += " Add --health URL if /ready is not on port 9080."
    if "exporter_port" not in settings:
        text += " Add --metrics URL if /metrics is not on port 9100."
    if target.has_closed_topics:
        text += (
            " Open the closed topics only after step 8, because the check compares their settings."
            " It cannot read their groups' offsets, and then exits with 3."
        )
    return text


def _advise_on_access(target: Target) -> str:
    text = warn_of_address(target.settings)
    if target.settings.get("use_tls"):
        text += " From here on, add --ca if the certificate is from a private authority."
    if target.settings.get("enable_sasl"):
        text += " Set CURSUS_PRINCIPAL and CURSUS_TOKEN to log in."
    return text


def find_unused_paths(
    log_dir: str, folder: str, endings: Sequence[str], taken: str | None = None
) -> list[str]:
    """Return an unused path in ``folder`` for each ending, so that no earlier output is changed."""
    name = re.sub(r"[^A-Za-z0-9_.-]+", "_", os.path.basename(log_dir))[:100].lstrip(".-")
    stem = os.path.join(folder, name or "cursus")
    number = 1
    while True:
        prefix = stem if number == 1 else f"{stem}-{number}"
        paths = [f"{prefix}-{ending}" for ending in endings]
        if not any(map(os.path.lexists, paths)) and taken not in paths:
            return paths
        number += 1
