"""``cursus-storage``: examine a log directory, and archive orphaned topics.

Each command parses its flags, calls one function and prints one JSON document on stdout. An error
is printed on stderr as one line, ``error: …``. Exit codes: 0 done (even if the report lists
problems), 1 failed, 2 usage, 130 interrupted.

The ``inspect`` commands list all topics and segments (the inventory), and print a part of the list.
``orphan archive`` moves away an orphan: a topic directory that the topic manifest does not declare.
``links separate`` copies the files with hard links that a broker would change in place.

This program replaces the tool of upstream Cursus, the original broker. So it has that tool's flag
syntax: one dash or two, ``--name value`` or ``--name=value``. The flags end at the first word that
is not a flag. Unlike that tool, it refuses a flag that has two values, or another flag as its
value.

Source: docs/spec/manifest.md, sections 8.1, 8.8 and 9.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from cursus import __version__
from cursus.catalogue.findings import FormatError
from cursus.console.display import safe_text
from cursus.console.progress_bar import show_on_terminal
from cursus.evidence.backup_validation import BackupReport, backup_document, validate_whole_backup
from cursus.evidence.confirm import Concern, confirmed_report
from cursus.evidence.detect import require_log_directory
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.gc_tuning import collect_rarely
from cursus.evidence.inventory import Inventory, InventoryError, Problem, take_inventory
from cursus.evidence.inventory_json import (
    consumer_document,
    inventory_document,
    orphan_document,
    problems_document,
)
from cursus.evidence.live_copy import refuse_live_copy
from cursus.formats.json.canonical import Writable, encode_pretty
from cursus.host.access import guess_broker_account
from cursus.host.mounts import archive_warning
from cursus.replay import startup
from cursus.replay.interfaces import UnreadableError
from cursus.replay.later_start import refer_to_inspector
from cursus.replay.release import later_format
from cursus.replay.survey import guard
from cursus.replay.survey.manifest import replay_manifest
from cursus.storage.metadata.orphan_archive import (
    ArchiveError,
    ArchiveResult,
    ProblemView,
    archive_orphan,
    broker_lock,
)
lazy from cursus.backup.archive import ArchiveTakenError, move_by_copy
lazy from cursus.backup.editing import EditError, make_operation
lazy from cursus.backup.separate_links import separate_links
lazy from cursus.backup.trees import ReplaceError
lazy from cursus.storage.disk.durable import Durable
lazy from cursus.storage.metadata.history_file import HistoryFile

USAGE: Final = """\
usage:
  cursus-storage manifest inspect --log-dir DIR
  cursus-storage consumer-metadata inspect --log-dir DIR
  cursus-storage orphan inspect --log-dir DIR
  cursus-storage orphan archive --log-dir DIR --archive-dir DIR --topic NAME [--dry-run]
"""
DONE, FAILED, WRONG_USAGE, INTERRUPTED = 0, 1, 2, 130

#: The help text of each flag, by name.
_LOG_DIR: Final = {"log-dir": "the log directory to examine"}
_STOPPED_LOG_DIR: Final = {"log-dir": "the log directory of a stopped broker"}
_ARCHIVE: Final = {
    **_LOG_DIR,
    "archive-dir": "where to move it; must not lie in the log directory",
    "topic": "name of the topic directory that nobody declares",
}
_SWITCHES: Final = {
    "dry-run": "check everything, move nothing",
    "copy": "copy, compare and then delete, so that the archive can be on another file system",
}

_TRUE: Final = {"1", "t", "T", "TRUE", "true", "True"}
_FALSE: Final = {"0", "f", "F", "FALSE", "false", "False"}

#: Expected errors. Each has a message of one sentence for the user.
_FAILURES: Final = (InventoryError, LogDirectoryError, ArchiveError, FormatError, UnreadableError)


class UsageError(Exception):
    """The command line is wrong."""


class HelpRequest(Exception):
    """The user asked for help about a command."""


@dataclass(frozen=True, slots=True)
class Arguments:
    """The flags of a command: the values of flags by name, and the switches that are on."""

    values: Mapping[str, str]
    switches: frozenset[str] = frozenset()


def parse_flags(
    words: Sequence[str], required_flags: Mapping[str, str], switches: Mapping[str, str]
) -> Arguments:
    """Parse flags as upstream's tool does. Raises :class:`UsageError`, :class:`HelpRequest`."""
    values: dict[str, str] = {}
    states: dict[str, bool] = {}
    names = (*required_flags, *switches, "h", "help")
    known_flags = {dashes + name for dashes in ("-", "--") for name in names}
    rest = list(words)
    while rest:
        word = rest[0]
        if len(word) < 2 or word[0] != "-":
            break
        rest.pop(0)
        if word == "--":
            break
        flag = word[2:] if word.startswith("--") else word[1:]
        name, equals, value = flag.partition("=")
        if not name or name.startswith("-"):
            raise UsageError(f"bad flag syntax: {word}")
        if name in switches:
            _set_once(states, name, _parse_switch(name, value if equals else "true"))
        elif name in required_flags:
            _set_once(values, name, value if equals else _take_value(name, rest, known_flags))
        elif name in {"h", "help"}:
            raise HelpRequest
        else:
            raise UsageError(f"unknown flag: {word}")
    for name in required_flags:
        if not values.get(name):
            raise UsageError(f"--{name} is required")
    if rest:
        raise UsageError(f"unexpected argument: {rest[0]}")
    return Arguments(values, frozenset(name for name, is_on in states.items() if is_on))


def _take_value(name: str, rest: list[str], known_flags: set[str]) -> str:
    if not rest:
        raise UsageError(f"flag needs a value: --{name}")
    value = rest.pop(0)
    # With an unset variable, ``--archive-dir $dir --dry-run`` would move a topic to ./--dry-run.
    if value.partition("=")[0] in known_flags:
        raise UsageError(
            f"--{name} needs a value, but {value} is a flag; "
            f"if that is the value, write --{name}={value}"
        )
    return value


def _set_once[T](values: dict[str, T], name: str, value: T) -> None:
    if values.setdefault(name, value) != value:
        raise UsageError(
            f"--{name} is given more than once, with different values; leave out one of them"
        )


def _parse_switch(name: str, value: str) -> bool:
    if value not in _TRUE | _FALSE:
        raise UsageError(f"--{name} is true or false, not {value}")
    return value in _TRUE


# -- commands ------------------------------------------------------------------------


def _inspect(
    make_document: Callable[[Inventory], Mapping[str, Writable]], arguments: Arguments
) -> int:
    """Take the inventory of the log directory, and print ``make_document`` of it."""

    def list_concerns(inventory: Inventory) -> list[Concern]:
        return [Concern(item.path, item.message) for item in inventory.problems]

    _print_json(
        make_document(_create_report(arguments.values["log-dir"], take_inventory, list_concerns))
    )
    return DONE


def _create_report[T](
    log_dir: str,
    make_report: Callable[[LogDirectory], T],
    list_concerns: Callable[[T], list[Concern]],
) -> T:
    """Run ``make_report`` on the log directory, in which a broker may be writing.

    An unfinished write looks like damage. So ``list_concerns`` extracts the problems of the report,
    and ``confirmed_report`` checks that they are real before it returns a report.
    """
    require_log_directory(log_dir)
    try:
        result = confirmed_report(log_dir, make_report, list_concerns)
    except InventoryError, FormatError:
        _warn_of_later_release(log_dir)
        raise
    if any(map(_may_stem_from_later_release, list_concerns(result))):
        _warn_of_later_release(log_dir)
    return result


def _may_stem_from_later_release(concern: Concern) -> bool:
    # ``backup validate`` gives only its first problem, without a path. In all concerns of this
    # module, ``code`` holds the message.
    may_hide_other_problems = not concern.path
    is_unknown_format = "format: clean bootstrap" in concern.code
    return may_hide_other_problems or is_unknown_format


def _warn_of_later_release(log_dir: str) -> None:
    """Warn if a later upstream release wrote the directory.

    The reports keep upstream's wording. For an unknown format, it demands a "clean bootstrap", a
    new start on an empty directory. That would destroy data that the later release can read.
    """
    with LogDirectory.at(log_dir) as evidence:
        release = startup.plan(evidence).release
    if release.age == "later":
        _warn(
            f"a later release of Cursus wrote this directory ({release.formats[0]}). This tool "
            "cannot check such formats, which need no clean bootstrap. "
            + refer_to_inspector(log_dir)
        )


def has_later_manifest(log_dir: str) -> bool:
    """Does the manifest show a later release? Unlike a startup check, this reads no log."""
    try:
        with LogDirectory.at(log_dir) as evidence:
            return any(map(later_format, replay_manifest(evidence).findings))
    except LogDirectoryError:
        return False


def _manifest_inspect(arguments: Arguments) -> int:
    return _inspect(inventory_document, arguments)


def _consumer_inspect(arguments: Arguments) -> int:
    return _inspect(consumer_document, arguments)


def _orphan_inspect(arguments: Arguments) -> int:
    return _inspect(orphan_document, arguments)


def _backup_validate(arguments: Arguments) -> int:
    def list_concerns(result: BackupReport) -> list[Concern]:
        if result.problem is None:
            return []
        _, message = result.problem
        return [Concern(path="", code=message)]

    report = _create_report(arguments.values["log-dir"], validate_whole_backup, list_concerns)
    _print_json(backup_document(report))
    if report.problem is None:
        _tell_terminal(
            "VALID: the backup matches its checksums, and a broker starts on it."
            if report.has_checksums
            else "VALID: a broker starts on this directory. It has no checksums to compare."
        )
        return DONE
    _, message = report.problem
    return _fail(f"not ready: {message}")


def _take_inventory_at(log_dir: str, *, holding_lock: bool = False) -> Inventory:
    """Take the inventory.

    ``orphan archive`` takes the inventory twice. The second time, it holds the broker's lock.
    """
    with LogDirectory.at(log_dir, holds_lock=holding_lock) as evidence:
        if unfinished := guard.find_interrupted_replace(evidence):
            raise ArchiveError("log_dir_being_replaced", guard.format_refusal(unfinished))
        return take_inventory(evidence)


def _move_by_copy(source: str, destination: str, dry_run: bool) -> None:
    try:
        warnings = move_by_copy(source, destination, dry_run=dry_run)
    except ArchiveTakenError as error:
        raise ArchiveError("archive_destination_exists", str(error)) from None
    except ReplaceError as error:
        raise ArchiveError("archive_copy_failed", str(error)) from None
    except OSError as error:
        text = f"{error.filename or source}: {error.strerror or error}"
        raise ArchiveError("archive_copy_failed", f"{text}; repeat the command") from None
    for warning in warnings:
        _warn(warning)


def _orphan_archive(arguments: Arguments) -> int:
    """Archive a topic directory.

    Always prints the result, which shows whether the directory was moved.
    """
    result = ArchiveResult()
    log_dir = arguments.values["log-dir"]
    archive_dir = arguments.values["archive-dir"]
    dry_run = "dry-run" in arguments.switches
    by_copy = "copy" in arguments.switches
    # Warn if the archive would be on storage that is not persistent. A plain rename needs no
    # warning, because it never leaves the mount of the log directory.
    if (dry_run or by_copy) and (volatile_disk_warning := archive_warning(archive_dir, log_dir)):
        advice = "Choose" if dry_run else "Copy them to"
        _warn(f"{volatile_disk_warning}. {advice} a persistent disk.")
    try:
        refuse_live_copy(log_dir)
        archive_orphan(
            log_dir,
            archive_dir,
            arguments.values["topic"],
            dry_run=dry_run,
            take_inventory=_take_inventory_at,
            take_inventory_under_lock=lambda log_dir: _take_inventory_at(
                log_dir, holding_lock=True
            ),
            result=result,
            copy=_move_by_copy if by_copy else None,
        )
    except _FAILURES:
        if result.problems or has_later_manifest(log_dir):
            _warn_of_later_release(log_dir)
        raise
    finally:
        if result.changed:
            _record_archived_orphan(result)
        _print_archive_result(result)
    return DONE


def _record_archived_orphan(result: ArchiveResult) -> None:
    log_dir, topic = os.path.split(result.source)
    with suppress(ArchiveError, OSError), broker_lock(log_dir):
        # The broker could not append to a file that another account has created.
        if os.geteuid() in {0, guess_broker_account(log_dir).uid}:
            operation = make_operation("orphan_archived", topic, archive=result.destination)
            HistoryFile(Durable(), log_dir).append([operation])


def _print_archive_result(result: ArchiveResult) -> None:
    document: dict[str, Writable] = {
        "changed": result.changed,
        "committed": result.committed,
        "source": result.source,
        "destination": result.destination,
    }
    if result.problems:
        # A renamed directory has a problem for each record. Programs get all of them.
        is_terminal = sys.stdout and sys.stdout.isatty()
        problems = _merge_similar(result.problems) if is_terminal else result.problems
        document["problems"] = problems_document(problems)
    _print_json(document)


def _merge_similar(problems: Iterable[ProblemView]) -> list[ProblemView]:
    """Merge the problems that differ only in their numbers."""
    similar: dict[str, list[ProblemView]] = {}
    for item in problems:
        similar.setdefault(re.sub("[0-9]+", "", f"{item.path}\0{item.message}"), []).append(item)
    return [
        Problem(first.path, f"{first.message} (and {len(more):,} more like this)")
        if more
        else first
        for first, *more in similar.values()
    ]


def _links_separate(arguments: Arguments) -> int:
    """Separate hard links. Always prints the files that were separated, also after an error."""
    log_dir = arguments.values["log-dir"]
    require_log_directory(log_dir)
    if has_later_manifest(log_dir):
        _warn_of_later_release(log_dir)
    separated: list[Writable] = []
    try:
        for path in separate_links(Durable(), log_dir):
            separated.append(path)
    except (EditError, ReplaceError) as error:
        return _fail(str(error))
    except OSError as error:
        reason = f"{error.filename or log_dir}: {error.strerror or error}"
        return _fail(f"{reason}. Solve that, and repeat the command")
    finally:
        _print_json({"separated": separated})
    _tell_terminal("No file that a broker changes in place has a hard link now.")
    return DONE


@dataclass(frozen=True, slots=True)
class Command:
    """A command's function, and the help texts of its flags and boolean switches by name."""

    run: Callable[[Arguments], int]
    required_flags: Mapping[str, str]
    switches: Mapping[str, str]


COMMANDS: Final[Mapping[tuple[str, str], Command]] = {
    ("manifest", "inspect"): Command(_manifest_inspect, _LOG_DIR, {}),
    ("consumer-metadata", "inspect"): Command(_consumer_inspect, _LOG_DIR, {}),
    ("orphan", "inspect"): Command(_orphan_inspect, _LOG_DIR, {}),
    ("orphan", "archive"): Command(_orphan_archive, _ARCHIVE, _SWITCHES),
    # The usage text does not contain these commands, because that text must not change
    # (docs/spec/README.md, decision 18).
    ("backup", "validate"): Command(_backup_validate, _LOG_DIR, {}),
    ("links", "separate"): Command(_links_separate, _STOPPED_LOG_DIR, {}),
}


# -- output --------------------------------------------------------------------------


def _print_json(document: Mapping[str, Writable]) -> None:
    _write_stdout(encode_pretty(document))


def _write_stdout(data: bytes) -> None:
    if sys.stdout is None:
        raise BrokenPipeError("stdout is closed")
    sys.stdout.flush()
    rest = memoryview(data)
    while rest:  # with PYTHONUNBUFFERED, a signal can end a write after a part
        rest = rest[sys.stdout.buffer.write(rest) :]
    sys.stdout.buffer.flush()


def _write_stderr(text: str) -> None:
    """Write text to stderr, and ignore a closed stderr."""
    try:
        if sys.stderr is not None:
            sys.stderr.write(text)
            sys.stderr.flush()
    except OSError, ValueError:
        pass


def _tell_terminal(sentence: str) -> None:
    """Write to stderr if a person reads it. Scripts get only the specified output."""
    if sys.stderr is not None and sys.stderr.isatty():
        _write_stderr(f"{safe_text(sentence)}\n")


def _warn(message: str) -> None:
    _write_stderr(f"warning: {safe_text(message)}\n")


def _fail(message: str, status: int = FAILED) -> int:
    _write_stderr(f"error: {safe_text(message)}\n")
    return status


def _mention_added_commands() -> None:
    """Tell a person about the commands that upstream's usage text lacks."""
    _tell_terminal("To check a backup, run: cursus-storage backup validate --log-dir DIR")
    _tell_terminal("To separate hard links, run: cursus-storage links separate --log-dir DIR")


def _format_help(words: tuple[str, str], command: Command) -> str:
    lines = [f"usage of cursus-storage {words[0]} {words[1]}:"]
    for name, text in command.required_flags.items():
        lines.append(f"  --{name} {'NAME' if name == 'topic' else 'DIR'}  {text} (required)")
    lines.extend(f"  --{name}  {text}" for name, text in command.switches.items())
    return "\n".join(lines) + "\n"


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``cursus-storage``, and return the exit status."""
    words = list(sys.argv[1:] if argv is None else argv)
    if argv is None:
        collect_rarely()
        show_on_terminal()
    try:
        return _run(words)
    except KeyboardInterrupt:
        return _fail("interrupted", INTERRUPTED)
    except _FAILURES as error:
        return _fail(str(error))
    except OSError as error:
        # Errors in the log directory raise their own exception types, so this error was caused by
        # writing to stdout.
        _discard_stdout()
        return _fail(f"cannot write the result: {error.strerror or error}")


def _run(words: list[str]) -> int:
    if len(words) == 1 and words[0] in {"-h", "--help", "help"}:
        _write_stdout(USAGE.encode())
        _mention_added_commands()
        return DONE
    if words == ["--version"]:
        _write_stdout(f"cursus-storage, version {__version__}\n".encode())
        return DONE
    name = (words[0], words[1]) if len(words) >= 2 else None
    command = COMMANDS.get(name) if name is not None else None
    if name is None or command is None:
        _write_stderr(USAGE)
        _mention_added_commands()
        return WRONG_USAGE
    try:
        arguments = parse_flags(words[2:], command.required_flags, command.switches)
    except HelpRequest:
        _write_stderr(_format_help(name, command))
        return DONE
    except UsageError as error:
        return _fail(str(error), WRONG_USAGE)
    return command.run(arguments)


def _discard_stdout() -> None:
    """Prevent an error when the interpreter flushes a broken stdout at exit."""
    try:
        sink = os.open(os.devnull, os.O_WRONLY)
        os.dup2(sink, 1)
        os.close(sink)
    except OSError:
        pass


if __name__ == "__main__":
    sys.exit(main())
