"""Check the machine for what would stop a broker although its files are fine.

The command ``inspect-db verdict`` calls :func:`check_host`. It checks permissions and free space,
and looks for an interrupted ``cursus replace``, the command that swaps a recovered directory into
place. Each result is an optional step, with a text and a shell command.

The steps are optional because they depend on this account and this machine: an investigator's
read-only copy is normal. For the same reason, they are never stored. The checks write nothing.

``evidence`` reads the directory's files, and ``plan`` is the result of the startup check on them.
``WRITE`` is the access that is needed to change a file, and ``WRITE_IN_DIRECTORY`` that to create
files in a directory.
"""

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, ClassVar, Final, NamedTuple

from cursus import layout
from cursus.console.name_lists import format_names
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity, format_size
from cursus.formats.recovery import replace_record
from cursus.host import access
from cursus.host.access import WRITE, WRITE_IN_DIRECTORY, Account
from cursus.host.room import DiskSpace
from cursus.layout import FileClass, FileKind
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.plan import Plan
from cursus.replay.written_files import list_written_files
from inspect_db.check.assessment import Assessment, Incident, Offer
from inspect_db.check.steps import PlannedStep, to_rows
lazy from cursus.evidence.ownership import explain_protected_path
lazy from inspect_db.incident import output_folder

#: The kinds of the optional steps that this module creates.
KINDS: Final = frozenset({"permissions", "space", "unfinished_replace"})
#: A broker needs this much to write its checkpoints at startup, even if it is set to keep no
#: reserve.
_LEAST_BYTES: Final = 1 << 16
_LEAST_FILES: Final = 16
#: The command lists up to this many files. For more, it is recursive.
_MAX_LISTED_FILES: Final = 3


class _FullDisk(Offer, frozen=True):
    """The advice on a full disk. The class has the severity, so that the JSON gets no field."""

    fact: ClassVar = "The disk is full"
    headline: ClassVar = "THE DISK IS FULL: a broker cannot write, and may fail to start."


class _NearlyFullDisk(_FullDisk, frozen=True):
    fact: ClassVar = "The disk is nearly full"
    headline: ClassVar = "THE DISK IS NEARLY FULL: a broker refuses writes."


class _Shortage(NamedTuple):
    """A lack of disk space or inodes, and the option with which ``df`` shows it."""

    offer_type: type[_FullDisk]
    detail: str
    df_option: str = "-h"


def check_host(
    evidence: Evidence, plan: Plan, settings: Mapping[str, Any], config: str | None = None
) -> Iterator[Offer]:
    """Yield what to fix before a broker starts. ``settings`` are from its file ``config``."""
    try:
        root = os.path.realpath(evidence.log_dir)
        disk, space = os.statvfs(root), DiskSpace.measure(root)
    except OSError:
        return
    if disk.f_flag & os.ST_RDONLY:
        # A broker that runs here has a mount of its own, as it does beside a sandboxed service.
        if not plan.in_use:
            text = "The file system is read-only. If a broker is to run here, mount it for writing."
            yield Offer("permissions", text, command=None)
        return
    # It is unknown how much free space upstream's broker demands.
    reserve = 0 if plan.release.is_judged_by_writer else space.reserve(settings)
    if shortage := _find_shortage(disk, space, reserve):
        yield _offer_free_space(root, shortage, space, evidence, plan, settings)
    yield from _offer_permissions(root, access.guess_broker_account(root), evidence, plan)
    yield from _offer_unfinished_replace(evidence, plan, config)


def announce_shortage(host_offers: Sequence[Offer]) -> Iterator[str]:
    """Yield the warning about a full disk, which is printed above the verdict on the files."""
    for item in host_offers:
        if isinstance(item, _FullDisk):
            yield item.headline
            yield (
                "Free some space as shown below, but do not delete the broker's files. After that:"
            )
            yield ""


def explain_denial(
    plan: Plan, assessment: Assessment, host_offers: Sequence[Offer]
) -> Assessment | None:
    """Return a diagnosis of wrong permissions if the broker's account cannot read its files.

    The caller uses it instead of ``assessment``, whose causes and recovery steps are wrong because
    they take the unreadable files for missing. ``None`` means that ``assessment`` stands.
    """
    repair = next(
        (offer for offer in host_offers if offer.kind == "permissions" and offer.command), None
    )
    if repair is None or repair.command is None:
        return None
    root = os.path.realpath(plan.log_dir)
    account = access.guess_broker_account(root)
    names = [
        name
        for name, needed in _list_unreadable(root, plan)
        if not account.has_access(os.path.join(root, name), needed & ~os.W_OK)
    ]
    if not names:
        return None
    top_level_names = format_names(dict.fromkeys(name.partition("/")[0] for name in names))
    text = (
        f"The account {account.name} cannot read all of {top_level_names}. "
        "This can happen after root has copied the files."
    )
    as_root = " as root" if repair.command.startswith("chown") else ""
    steps = (
        PlannedStep("repair", "Correct the permissions.", repair.command).with_notes(
            "lead_in", f"If {account.name} is the broker's account, run{as_root}:"
        ),
        PlannedStep(
            "rerun", "Run `inspect-db verdict` again, because it could not check these files."
        ),
    )
    return Assessment(
        (Incident("permissions", text),),
        assessment.impact,
        to_rows(steps),
        assessment.incomplete_transactions,
    )


def _list_unreadable(root: str, plan: Plan) -> Iterator[tuple[str, int]]:
    """Yield the paths that this process cannot read, each with the access it needs."""
    for item in plan.findings:
        # The effect "unknown" means a denied permission, as opposed to an I/O error.
        if item.code == "file_unreadable" and item.effect == "unknown":
            yield (
                item.path or ".",
                WRITE_IN_DIRECTORY if os.path.isdir(f"{root}/{item.path}") else os.R_OK,
            )


def _offer_unfinished_replace(
    evidence: Evidence, plan: Plan, config: str | None
) -> Iterator[Offer]:
    """Offer to rerun a ``cursus replace`` that ended before its first move, or after its last.

    A broker may have used the directory since, so only a person knows if it is still wanted.
    """
    # While it works, ``cursus replace`` keeps a guard directory with a record of its arguments.
    # While it moves files, it adds a segment there that stops brokers from starting. So a record
    # without that segment means that no file is half moved.
    path, segment = (
        layout.topic_file(layout.GUARD, name)
        for name in (layout.GUARD_RECORD, layout.GUARD_SEGMENT)
    )
    if plan.in_use or evidence.get(path) is None or evidence.get(segment) is not None:
        return
    with suppress(UnreadableError):
        record = replace_record.decode(evidence.read(path, replace_record.MAX_BYTES))
        if record is not None and record.role == "log_dir":
            name = "repair" if record.is_repair else "replace"
            text = (
                f"Rerun the interrupted `cursus {name}`. Do so only if no broker has run here "
                "since. No file is half moved. Then continue with the steps that came after that "
                "command, instead of any recovery steps below:"
            )
            yield Offer("unfinished_replace", text, record.format_command(evidence.log_dir, config))


def _find_shortage(disk: os.statvfs_result, space: DiskSpace, reserve: int) -> _Shortage | None:
    """Return what the disk lacks. A broker refuses writes below ``reserve`` free bytes."""
    if not space.has_space_for(_LEAST_BYTES):
        return _Shortage(_FullDisk, f"it has {format_quantity(space.free, 'byte')} free")
    if disk.f_files and disk.f_favail < _LEAST_FILES:  # some file systems count no files
        return _Shortage(_FullDisk, "it has no inodes for new files", df_option="-i")
    if not space.has_space_for(reserve):
        return _Shortage(
            _NearlyFullDisk, f"it has {space.free:,} bytes free, and needs {reserve:,}"
        )
    return None


def _offer_free_space(
    root: str,
    shortage: _Shortage,
    space: DiskSpace,
    evidence: Evidence,
    plan: Plan,
    settings: Mapping[str, Any],
) -> Offer:
    """Advise on a full disk."""
    fact = f"{shortage.offer_type.fact}: {shortage.detail}."
    df_command = f"df {shortage.df_option} {quote(root)}"
    size = output_folder.sum_file_sizes(evidence)
    # The broker's data is less than half of the used space, so other files can make room.
    if 2 * size < space.total - space.free:
        advice = "Free space first, or enlarge the disk. Do not delete any file of the broker."
        return shortage.offer_type("space", f"{fact} {advice}", df_command)
    share = f"{format_size(size, 'MiB')} of {format_size(space.total, 'MiB')}"
    text = f"{fact} The broker's own data takes {share}."
    if shortage.offer_type is _NearlyFullDisk and (
        topic := _find_largest_expiring_topic(evidence, plan)
    ):
        text += (
            f" To delete the oldest records of {topic}, including unread ones, lower its "
            "--retention-bytes with `cursus topic alter` while the broker runs."
        )
    text += " To lose nothing, enlarge the disk. Or stop the broker, copy its directory to a larger"
    text += " disk, and set log_dir to the copy"
    if not plan.in_use:
        with suppress(output_folder.NoOutputDirectory):
            folder = output_folder.choose_directory(
                root, output_folder.SpaceNeeded(size, reserve=True), settings
            )
            target = os.path.join(folder, f"{os.path.basename(root)}-moved")
            if not os.path.lexists(target):
                command = f"cursus backup --log-dir {quote(root)} -o {quote(target)}"
                return shortage.offer_type("space", f"{text}:", command)
    return shortage.offer_type("space", f"{text}. Make the copy with `cursus backup`.", df_command)


def _find_largest_expiring_topic(evidence: Evidence, plan: Plan) -> str | None:
    """The largest topic from which retention may delete."""
    sizes: Counter[str] = Counter()
    for entry in evidence.entries:
        topic = plan.manifest.by_name.get(entry.topic or "")
        if topic and entry.kind is FileKind.SEGMENT_LOG and topic.name != layout.INTERNAL_TOPIC:
            can_expire = topic.policy.cleanup_policy == "delete" and not topic.event_sourcing
            if can_expire:
                sizes[topic.name] += entry.size
    return next((name for name, size in sizes.most_common(1) if size), None)


def _offer_permissions(
    root: str, account: Account, evidence: Evidence, plan: Plan
) -> Iterator[Offer]:
    """Yield the command that gives ``account`` the access that a broker needs, if it lacks any."""
    unreadable = dict(_list_unreadable(root, plan))
    access_by_name = {".": WRITE_IN_DIRECTORY} | unreadable
    # A running broker has opened its files. It needs the directory itself only later.
    if not plan.in_use:
        access_by_name.update(_list_needed_access(evidence, plan))
    paths = {name: os.path.normpath(os.path.join(root, name)) for name in access_by_name}
    denied = [
        name
        for name, needed in access_by_name.items()
        if not account.has_access(paths[name], needed)
    ]
    if not denied:
        return
    # Only the directory itself is not writable. There is a more specific warning for that.
    if denied == ["."] and (warning := access.directory_warning(root, account)):
        text, command = warning
        yield Offer("permissions", f"{text} If that is the broker's account, run as root:", command)
        return
    first = "the log directory" if denied[0] == "." else denied[0]
    more = f" and {format_quantity(len(denied) - 1, 'more file')}" if len(denied) > 1 else ""
    text = (
        f"The account {account.name} cannot write {first}{more}, so a broker would fail under it."
    )
    # Name a few files one by one. Use a recursive command for many files, or if an unreadable one
    # may hide further problems, but never on a protected directory such as ``/``.
    if len(denied) <= _MAX_LISTED_FILES and unreadable.keys().isdisjoint(denied):
        option = ""
        targets = " ".join(quote(paths[name]) for name in denied)
    elif explain_protected_path(root):
        yield Offer("permissions", text, command=None)
        return
    else:
        option = " -R"
        targets = quote(root)
    command = f"chmod{option} u+rwX {targets}"
    has_other_owner = any(_read_owner(paths[name]) not in {None, account.uid} for name in denied)
    if has_other_owner:
        command = f"chown{option} -h {quote(account.name)} {targets} && {command}"
    advice = f"If that is the broker's account, run{' as root' if has_other_owner else ''}:"
    yield Offer("permissions", f"{text} {advice}", command)


def _list_needed_access(evidence: Evidence, plan: Plan) -> Iterator[tuple[str, int]]:
    """Yield the files and directories of a broker, each with the access that it needs."""
    written = {it.path for it in list_written_files(evidence, plan)}
    topics = {topic for topic, _ in plan.partitions}
    for entry in evidence.entries:
        if entry.type == "directory" and entry.topic in topics and _belongs_to_broker(entry):
            yield entry.path, WRITE_IN_DIRECTORY
        elif entry.type == "file" and _belongs_to_broker(entry):
            is_lock = layout.file_class(entry.kind) is FileClass.LOCK
            yield entry.path, WRITE if is_lock or entry.path in written else os.R_OK


def _belongs_to_broker(entry: Entry) -> bool:
    """Is this one of the broker's own lasting files or directories, which it needs?"""
    if entry.kind in layout.DISPENSABLE_KINDS:
        return False
    return layout.file_class(entry.kind) not in {FileClass.FOREIGN, FileClass.TEMPORARY}


def _read_owner(path: str) -> int | None:
    with suppress(OSError):
        return os.lstat(path).st_uid
    return None
