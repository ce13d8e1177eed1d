"""What the old storage had or may have had, and the new directory lacks. The worst comes first."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from cursus import restore
from cursus.console.terminal import counted, spanned
from cursus.formats.recovery.positions import UNPROVEN_NAME, UNPROVEN_RISK
from cursus.formats.recovery.salvage_report import Difference, Report, Salvaged, SavedGroup
from cursus.replay.finding_limits import listed
from inspect_db.check.scrub_result import describe_choice
from inspect_db.recovery.result import Missing, Topic

_NO_TRACE: Final = "Other groups may be lost, and would read from the beginning"


def missing(
    report: Report, sent: restore.Plan, topics: Sequence[Topic], unknown: Sequence[str]
) -> Iterator[Missing]:
    """``topics`` were counted in the new directory. The settings of ``unknown`` were not saved."""
    yield from _records(report)
    if sent.left_out:
        yield _left_out(report, sent, topics)
    if unknown:
        text = f"It lacks the settings of {counted(len(unknown), 'topic')}"
        yield Missing("settings", len(unknown), text, tuple(unknown))
    yield from _groups(report, sent)
    if report.later_release:
        text = "It lacks what only a later release stores, so keep the old directory"
        yield Missing("later_release", None, text, report.later_release)
    if report.unknown:
        text = "Check that it has all topics and records that you expect"
        yield Missing("unknowable", None, text, report.unknown)


def _records(report: Report) -> Iterator[Missing]:
    """The records that the salvage lacks, may lack or distrusts."""
    parts = report.partitions
    if gaps := [(item, gap) for item in parts for gap in item.lost]:
        count = sum(gap.last - gap.first + 1 for _, gap in gaps)
        places = [f"{_name(it)}, {spanned('old offset', gap.first, gap.last)}" for it, gap in gaps]
        text = f"It lacks the records of {counted(count, 'offset')}, so later ones move down"
        yield Missing("lost", count, text, tuple(places))
    if signs := tuple(dict.fromkeys(text for it in parts for text in _signs(it, report))):
        text = f"It may lack {'more ' * bool(gaps)}records"
        if count := sum(item.unresolved for item in parts):
            text += f", such as {count:,} in the salvage's folder undecided"
        yield Missing("possibly_lost", None, text, signs)
    if count := sum(item.doubtful + item.conflicting for item in parts):
        files = (path for it in parts for path in (it.doubtful_file, it.conflicting_file) if path)
        text = f"Only the salvage has {counted(count, 'record')} that may be wrong"
        yield Missing("doubtful", count, text, tuple(files))
    others = {(it.topic, it.partition): it.differing_file for it in parts}
    if kept := [
        f"{_name(it)}, old {describe_choice(it, others.get((it.topic, it.partition)))}"
        for it in report.differences
        if not it.replaced
    ]:
        text = f"It has {counted(len(kept), 'record')} that may be wrong, because a backup differs"
        yield Missing("differing", len(kept), text, tuple(kept))


def _left_out(report: Report, sent: restore.Plan, topics: Sequence[Topic]) -> Missing:
    """What the salvage has, and the new broker has not taken."""
    parts = report.partitions
    lacking = {
        "record": sum(it.records for it in parts) - sum(it.records for it in topics),
        "snapshot": sum(it.snapshots for it in parts) - sum(it.snapshots for it in topics),
        "group": len({it.group for it in report.groups} - {it.group for it in sent.groups}),
    }
    what = " and ".join(counted(n, noun) for noun, n in lacking.items() if n) or "some data"
    text = f"It leaves out {what}, which the salvage keeps"
    if lacking["record"]:
        text += " (repeat with a backup in --fill-from to close the gap before them)"
    return Missing("left_out", sum(lacking.values()), text, tuple(sent.left_out))


def _groups(report: Report, sent: restore.Plan) -> Iterator[Missing]:
    """The groups without exact offsets, and whether whole groups are lost."""
    exact = {item.group for item in report.with_positions}
    inexact = [item for item in report.groups if item.group not in exact]
    if inexact:
        earlier = {item.group for item in sent.dated}
        text = _about_offsets([item.group for item in inexact], earlier)
        if sent.unproven:
            text += f" ({UNPROVEN_NAME} repeats less, but {UNPROVEN_RISK})"
        yield Missing("positions", len(inexact), text, tuple(_reasons(inexact)))
    if report.groups_missing or not (inexact or report.has_all_positions):
        why = {report.groups_missing} - {item.doubt for item in inexact}
        yield Missing("groups", None, _NO_TRACE, tuple(filter(None, why)))


def _about_offsets(inexact: Sequence[str], earlier: Collection[str]) -> str:
    """``earlier`` of the ``inexact`` groups can continue from an earlier commit."""
    fates = {
        "may repeat records": [name for name in inexact if name in earlier],
        "must read everything again": [name for name in inexact if name not in earlier],
    }
    return ", and ".join(
        f"{counted(len(names), 'group')} {fate} ({listed(names)})"
        for fate, names in fates.items()
        if names
    )


def _reasons(groups: Sequence[SavedGroup]) -> Iterator[str]:
    names: dict[str | None, list[str]] = {}
    for group in groups:
        names.setdefault(group.doubt, []).append(group.group)
    for why, them in names.items():
        yield listed(them) + f", because {why}" * bool(why)


def _name(item: Salvaged | Difference) -> str:
    return f"{item.topic} partition {item.partition}"


def _signs(item: Salvaged, report: Report) -> Iterator[str]:
    """The signs of a loss whose size is unknown."""
    no_sign = {*report.unknown, *report.about_manifest}
    yield from (text for text in item.problems if text not in no_sign)
    yield from (f"{path} is not a regular file" for path in item.skipped)
    if item.unread_bytes and not item.lost:
        yield f"{_name(item)} has {counted(item.unread_bytes, 'unreadable byte')}"
    if item.undecoded and not item.lost:
        yield f"{_name(item)} has {counted(item.undecoded, 'record')} in an unknown format"
