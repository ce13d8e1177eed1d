"""What the old storage had or may have had, and the new directory lacks. The worst comes first."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cursus import restore
from cursus.formats.salvage_report import Report, Salvaged
from cursus.formats.terminal import counted, spanned
from cursus.replay.limited import listed
from inspect_db.recovery.result import Missing, Topic


def missing(
    report: Report, sent: restore.Plan, topics: Sequence[Topic], unknown: Sequence[str]
) -> Iterator[Missing]:
    """``topics`` were counted in the new directory. The settings of ``unknown`` were not saved."""
    parts = report.partitions
    if gaps := [(item, gap) for item in parts for gap in item.lost]:
        count = sum(gap.last - gap.first + 1 for _, gap in gaps)
        places = [f"{_name(it)}, {spanned('offset', gap.first, gap.last)}" for it, gap in gaps]
        yield Missing(
            "lost", count, f"It lacks the records of {counted(count, 'offset')}", tuple(places)
        )
    if signs := tuple(dict.fromkeys(text for it in parts for text in _signs(it, report))):
        yield Missing("possibly_lost", None, f"It may lack {'more ' * bool(gaps)}records", signs)
    if count := sum(item.doubtful + item.conflicting for item in parts):
        files = (path for it in parts for path in (it.doubtful_file, it.conflicting_file) if path)
        text = f"Only the salvage has {counted(count, 'record')} that may be wrong"
        yield Missing("doubtful", count, text, tuple(files))
    if sent.left_out:
        records = sum(item.records for item in parts) - sum(item.records for item in topics)
        lacking = {
            "saved record": records,
            "snapshot": sum(it.snapshots for it in parts) - sum(it.snapshots for it in topics),
            "group": len({it.group for it in report.groups} - {it.group for it in sent.groups}),
        }
        what = ", ".join(counted(n, noun) for noun, n in lacking.items() if n) or "everything"
        text = f"The new broker could not take {what}"
        yield Missing("left_out", sum(lacking.values()), text, tuple(sent.left_out))
    if unknown:
        text = f"It lacks the settings of {counted(len(unknown), 'topic')}"
        yield Missing("settings", len(unknown), text, tuple(unknown))
    kept = {item.group for item in report.with_positions}
    if groups := [item for item in report.groups if item.group not in kept]:
        text = f"{counted(len(groups), 'group')} must read everything again"
        names: dict[str | None, list[str]] = {}
        for group in groups:
            names.setdefault(group.doubt, []).append(group.group)
        reasons = (listed(them) + f", because {why}" * bool(why) for why, them in names.items())
        yield Missing("positions", len(groups), text, tuple(reasons))
    if report.groups_missing or not (groups or report.has_all_positions):
        why = {report.groups_missing} - {item.doubt for item in groups}
        yield Missing("groups", None, "It may lack groups", tuple(filter(None, why)))
    if report.later_release:
        text = "It lacks what only a later release stores, so keep the old directory"
        yield Missing("later_release", None, text, report.later_release)
    if report.unknown:
        yield Missing("unknowable", None, "A loss may have left no trace", report.unknown)


def _name(item: Salvaged) -> str:
    return f"{item.topic} partition {item.partition}"


def _signs(item: Salvaged, report: Report) -> Iterator[str]:
    """The signs of a loss whose size is unknown."""
    yield from (text for text in item.problems if text not in report.unknown)
    yield from (f"{path} is not a regular file" for path in item.skipped)
    if item.unread_bytes and not item.lost:
        yield f"{_name(item)} has {counted(item.unread_bytes, 'unreadable byte')}"
    if item.undecoded and not item.lost:
        yield f"{_name(item)} has {counted(item.undecoded, 'record')} in an unknown format"
