"""What the old storage had or may have had, and the new directory lacks. The worst comes first."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from cursus import restore
from cursus.console.terminal import counted, spanned
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.recovery.positions import UNPROVEN_NAME, UNPROVEN_RISK
from cursus.formats.recovery.salvage_report import Difference, Report, Salvaged, SavedGroup
from cursus.replay.finding_limits import listed
from inspect_db.check.scrub_result import describe_choice
from inspect_db.recovery.result import Missing, Topic

_NO_TRACE: Final = (
    "The list of consumer groups could not be verified. A group that is not in the report will "
    "read from the beginning"
)


def missing(
    report: Report, sent: restore.Plan, topics: Sequence[Topic], unknown: Sequence[str]
) -> Iterator[Missing]:
    """``topics`` were counted in the new directory. The settings of ``unknown`` were not saved."""
    yield from _records(report)
    if sent.left_out:
        yield _left_out(report, sent, topics)
    if unknown:
        text = f"The settings of {counted(len(unknown), 'topic')} could not be recovered"
        yield Missing("settings", len(unknown), text, tuple(unknown))
    yield from _groups(report, sent)
    if report.later_release:
        text = "Keep the old directory: it has data that only a later upstream release can store"
        yield Missing("later_release", None, text, report.later_release)
    if report.unknown:
        text = "Check that the new directory has all topics and records that you expect"
        yield Missing("unknowable", None, text, report.unknown)


def _records(report: Report) -> Iterator[Missing]:
    """The records that the salvage lacks, may lack or distrusts."""
    parts = report.partitions
    if gaps := [(item, gap) for item in parts for gap in item.lost]:
        count = sum(gap.last - gap.first + 1 for _, gap in gaps)
        places = [f"{_name(it)}, {spanned('old offset', gap.first, gap.last)}" for it, gap in gaps]
        text = (
            f"The records at {counted(count, 'offset')} could not be recovered. Later records now "
            "have lower offsets"
        )
        yield Missing("lost", count, text, tuple(places))
    if signs := tuple(dict.fromkeys(text for it in parts for text in _signs(it, report))):
        text = f"{'More records' if gaps else 'Records'} may be missing"
        if count := sum(item.unresolved for item in parts):
            text += f", such as {count:,} whose transaction is undecided (saved in undecided/)"
        yield Missing("possibly_lost", None, text, signs)
    if count := sum(item.doubtful + item.conflicting for item in parts):
        files = (path for it in parts for path in (it.doubtful_file, it.conflicting_file) if path)
        text = f"Left out {counted(count, 'possibly corrupt record')}, which the salvage keeps"
        yield Missing("doubtful", count, text, tuple(files))
    others = {(it.topic, it.partition): it.differing_file for it in parts}
    if kept := [
        f"{_name(it)}, old {describe_choice(it, others.get((it.topic, it.partition)))}"
        for it in report.differences
        if not it.replaced
    ]:
        text = f"{counted(len(kept), 'record')} may be wrong, because a backup has another version"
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
    text = f"Left out {what}, which the salvage keeps"
    if lacking["record"]:
        text += ". A backup in --fill-from may have the missing records before them"
    return Missing("left_out", sum(lacking.values()), text, tuple(sent.left_out))


def _groups(report: Report, sent: restore.Plan) -> Iterator[Missing]:
    """The groups without exact offsets, and whether whole groups are lost."""
    exact = {item.group for item in report.with_positions}
    inexact = [item for item in report.groups if item.group not in exact]
    if inexact:
        earlier = {item.group for item in sent.dated}
        text = _about_offsets([item.group for item in inexact], earlier)
        if sent.unproven:
            text += f". With {UNPROVEN_NAME}, groups reprocess less, but it {UNPROVEN_RISK}"
        yield Missing("positions", len(inexact), text, tuple(_reasons(inexact)))
    if report.groups_missing or not (inexact or report.has_all_positions):
        why = {report.groups_missing} - {item.doubt for item in inexact}
        yield Missing("groups", None, _NO_TRACE, tuple(filter(None, why)))


def _about_offsets(inexact: Sequence[str], earlier: Collection[str]) -> str:
    """``earlier`` of the ``inexact`` groups can continue from an earlier commit."""
    unknown = [name for name in inexact if name not in earlier]
    fates = {
        "may reprocess records": [name for name in inexact if name in earlier],
        "will read from the beginning": [name for name in unknown if name != DEFAULT_GROUP],
    }
    named = ", and ".join(
        f"{counted(len(names), 'group')} {fate} ({listed(names)})"
        for fate, names in fates.items()
        if names
    )
    # The broker creates this group itself, so most applications have never heard of it.
    built_in = f'If a consumer uses the built-in "{DEFAULT_GROUP}", it will read from the beginning'
    return ". ".join(filter(None, (named, built_in * (DEFAULT_GROUP in unknown))))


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
