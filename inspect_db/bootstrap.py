"""Plan a clean bootstrap of one log directory, as the runbook describes it.

This module deletes nothing.

The plan lists the files that belong to the old storage, and all other files. It marks the directory
as safe to empty only if all checks pass.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

from __future__ import annotations

import os
import pwd
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.formats import canonical_json
from cursus.formats.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence, RecordBatch, UnreadableError
from cursus.replay.survey.survey import survey
from inspect_db.failure import Failure
from inspect_db.reading import open_directory

_UNRESOLVED: Final = re.compile(r"[$*?\[\]{}`]|^~")
_MANIFEST_BYTES: Final = 64 << 20
#: Exceptions for documents that cannot be decoded or that lack an expected field.
_UNREADABLE: Final = (
    KeyError,
    RecursionError,
    TypeError,
    UnicodeDecodeError,
    UnreadableError,
    canonical_json.JsonError,
    msgspec.MsgspecError,
)
_DEFAULT_GROUP: Final = "default-group"
#: Kinds of files that a broker does not create.
_NOT_OURS: Final = frozenset({FileKind.UNKNOWN})


class Part(msgspec.Struct, frozen=True):
    """An entry at the top level of the log directory, with the number and size of its files."""

    name: str
    kind: str
    files: int
    bytes: int


class BootstrapPlan(msgspec.Struct, frozen=True):
    """The contents of the directory, the reasons not to empty it, and the eight steps.

    ``unit`` lists the files that belong to the broker and are removed together. ``others`` lists
    all other files. ``doubts`` says which settings of ``expectations`` the operator must check.
    """

    log_dir: str
    resolved: str
    unit: tuple[Part, ...]
    others: tuple[Part, ...]
    dangers: tuple[str, ...]
    steps: tuple[tuple[str, tuple[str, ...]], ...]
    expectations: Expectations
    doubts: tuple[str, ...]

    @property
    def safe(self) -> bool:
        """Can an operator safely empty the directory after saving its data?"""
        return not self.dangers


def plan(log_dir: str, settings: Mapping[str, Any] | None = None) -> BootstrapPlan:
    """Plan the bootstrap of ``log_dir``. ``settings`` are from the broker's configuration file.

    Raises :class:`Failure` if the directory cannot be examined.
    """
    if not log_dir:
        raise Failure("the path of the directory is empty; is a variable not set?")
    if _UNRESOLVED.search(log_dir):
        raise Failure(f"{log_dir} has a variable or a wildcard in it; name the directory itself")
    resolved = os.path.realpath(log_dir)
    _refuse_places(resolved)
    with open_directory(resolved) as evidence:
        parts = tuple(_parts(evidence))
        unit = tuple(part for part in parts if part.kind not in _NOT_OURS)
        others = tuple(part for part in parts if part.kind in _NOT_OURS)
        dangers = tuple(_dangers(evidence, resolved, unit, others, settings or {}))
        doubts: list[str] = []
        expectations = _expectations(evidence, doubts)
    steps = _steps(resolved, not dangers)
    return BootstrapPlan(
        log_dir, resolved, unit, others, dangers, steps, expectations, tuple(doubts)
    )


def _refuse_places(path: str) -> None:
    """Refuse directories that cannot be a log directory, such as ``/``."""
    homes = {os.path.realpath(user.pw_dir) for user in pwd.getpwall()}
    homes.add(os.path.realpath(Path.home()))
    if path == "/":
        raise Failure("this is the root of the file system")
    for home in homes - {"/", "/nonexistent"}:
        if home == path or home.startswith(f"{path}/"):
            raise Failure(f"{path} is, or contains, the home directory {home}")


def _parts(evidence: Evidence) -> Iterator[Part]:
    for entry in evidence.children(""):
        below = [item for item in evidence.entries if item.path.startswith(f"{entry.path}/")]
        files = [item for item in (entry, *below) if item.type == "file"]
        yield Part(entry.path, str(entry.kind), len(files), sum(item.size for item in files))


def _dangers(
    evidence: Evidence,
    resolved: str,
    unit: tuple[Part, ...],
    others: tuple[Part, ...],
    settings: Mapping[str, Any],
) -> Iterator[str]:
    """The reasons not to empty the directory."""
    if evidence.in_use:
        yield "a broker is using the directory; stop it first"
    elif evidence.in_use is None:
        yield "it is unknown whether a broker is using the directory"
    if not unit:
        yield "there is nothing of a broker in it"
    if others:
        names = ", ".join(part.name for part in others)
        where = "the volume is shared" if os.path.ismount(resolved) else "other data are in it"
        yield f"{where}: {names}"
    configured = settings.get("log_dir")
    if configured is not None and os.path.realpath(str(configured)) != resolved:
        yield f"the configuration names another log_dir: {configured}"
    for entry in evidence.entries:
        if entry.type == "symlink":
            yield f"{entry.path} is a symbolic link; its target is not part of the directory"


# -- topics and groups to create again -----------------------------------------------------


def _expectations(evidence: Evidence, doubts: list[str]) -> Expectations:
    """The topics and groups. The topic of the default group is first.

    When the first topic is created, the broker registers the default group for it.
    """
    groups = tuple(_groups(evidence))
    first = next((item.topic for item in groups if item.group == _DEFAULT_GROUP), None)
    topics = sorted(_topics(evidence, doubts), key=lambda item: item.topic != first)
    return Expectations(tuple(topics), groups)


def _topics(evidence: Evidence, doubts: list[str]) -> Iterator[ExpectedTopic]:
    """The topics in a manifest of any version, and all other topics that have files.

    If the manifest has no valid definition of a topic, the partitions are derived from the file
    names.
    """
    stored = {item.topic: item for item in _topics_by_name(evidence)}
    unknown = []
    for item in _definitions(evidence, doubts):
        name = item.get("name") if isinstance(item, dict) else None
        if not isinstance(name, str) or name == layout.INTERNAL_TOPIC:
            continue
        by_name = stored.pop(name, None)
        policy = item.get("policy")
        given = {"topic": name, **item, **(policy if isinstance(policy, dict) else {})}
        known = {name: given[name] for name in ExpectedTopic.__struct_fields__ if name in given}
        try:
            yield msgspec.convert(known, ExpectedTopic)
        except msgspec.ValidationError:
            unknown.append(name)
            if by_name is not None:
                yield by_name
    yield from stored.values()
    unknown += stored
    if unknown:
        doubts.append(
            f"the manifest has no valid settings for {', '.join(unknown)}; "
            "the default settings give everyone access"
        )


def _definitions(evidence: Evidence, doubts: list[str]) -> list[Any]:
    """The topics in the manifest. Text after the end of the manifest is ignored, with a doubt."""
    try:
        data = evidence.read(layout.MANIFEST, _MANIFEST_BYTES)
        _, end = canonical_json.parse_prefix(data)
        listed = msgspec.json.decode(data[:end])["topics"]
    except _UNREADABLE:
        return []
    if end < len(data):
        doubts.append("the manifest has extra text after its end, so its settings may be outdated")
    return listed if isinstance(listed, list) else []


def _topics_by_name(evidence: Evidence) -> tuple[ExpectedTopic, ...]:
    """Derive the topics, and the number of partitions of each topic, from the file names."""
    counts: dict[str, int] = {}
    for item in survey(evidence).partitions:
        if not item.internal:
            counts[item.topic] = max(counts.get(item.topic, 0), item.partition + 1)
    return tuple(ExpectedTopic(name, count) for name, count in sorted(counts.items()))


def _groups(evidence: Evidence) -> Iterator[ExpectedGroup]:
    """The groups in the records of the internal topic. Deleted groups and offsets are omitted."""
    found: dict[str, str] = {}

    def visit(batch: RecordBatch) -> None:
        for item in batch:
            try:
                document = msgspec.json.decode(item.record.payload)
                group, topic = document["group"], document["topic"]
            except _UNREADABLE:
                continue
            if not isinstance(group, str) or not isinstance(topic, str):
                continue
            if document.get("type") == "group_tombstone":
                found.pop(group, None)
            else:
                found[group] = topic

    for partition in survey(evidence).partitions:
        if partition.internal:
            for segment in partition.segments:
                evidence.scan(segment.ref, visit)
    for group, topic in sorted(found.items()):
        yield ExpectedGroup(group, topic)


# -- the steps -----------------------------------------------------------------------------


def _steps(log_dir: str, safe: bool) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """The eight steps with commands for this directory."""
    here = shlex.quote(log_dir)
    name = os.path.basename(log_dir)
    saved, archive = shlex.quote(f"{name}-saved"), shlex.quote(f"{name}-archive")
    remove = (
        (f"find {here} -xdev -mindepth 1 -delete", f"ls -A {here} # must print nothing")
        if safe
        else ("# this command is shown only if all checks pass",)
    )
    return (
        ("Stop the broker and every application that can write here.", ("systemctl stop cursus",)),
        (f"This is the exact directory: {log_dir}", (f"inspect-db verdict {here}",)),
        ("Confirm that it belongs to this broker only.", (f"ls -la {here}",)),
        (
            "Save the records, and archive the whole directory.",
            (
                f"inspect-db salvage {here} -o {saved}",
                f"cp -a {here} {archive}",
                f"diff -r --no-dereference {here} {archive}",
                f"chmod -R a-w {archive}",
            ),
        ),
        ("Remove everything together. All data in the directory will be gone.", remove),
        (
            "Start the current broker, and create topics and groups. Read the file first.",
            (
                "systemctl start cursus",
                "cursus topic create --from expected.json",
                "cursus group register --from expected.json",
            ),
        ),
        (
            "Check the new broker.",
            ("inspect-db bootstrap-check --broker localhost:9000 --expect expected.json",),
        ),
        (
            "Restart the broker when the check asks for it; it compares a test commit.",
            ("systemctl restart cursus",),
        ),
    )
