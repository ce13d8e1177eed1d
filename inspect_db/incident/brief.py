"""Choose what the printed verdict says about an incident, and in which order.

The rows of an assessment are in the JSON and in databases, where regression cases compare them, so
they say everything that may matter. A person needs less. :func:`arrange` returns the assessment and
the optional steps as they are printed: in the order of the work, and without ``--all``
(``everything``) only with what applies to this incident. ``text`` then lays them out.

Each rule leaves out whole sentences or rows, and says why the reader does not need them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.catalogue import INCIDENTS
from cursus.console.name_lists import format_names
from cursus.console.terminal import format_quantity
from cursus.findings import Finding
from cursus.replay.losses import select_faults
from cursus.replay.suspects import OLDER_PART
from inspect_db.bootstrap import cutover
from inspect_db.check.assessment import Assessment, Offer, Step, split_sentences
from inspect_db.check.judgement import Judgement
from inspect_db.incident import applications, text, way_out

_REMOVE_GAP: Final = (
    "To remove the gap, stop the broker, run this command, and follow its steps instead of these:"
)


class Page(NamedTuple):
    """What is printed. ``notes`` are further sentences about the expected result."""

    assessment: Assessment
    offers: Sequence[Offer]
    findings: tuple[Finding, ...]
    notes: Sequence[str] = ()


def arrange(
    judgement: Judgement, assessment: Assessment, offers: Sequence[Offer], *, everything: bool
) -> Page:
    """Return what is printed of a verdict, whose optional steps are ``offers``."""
    notes = list(_point_to_placeholders(assessment))
    page = Page(assessment, offers, judgement.findings, notes)
    if not everything:
        page = page._replace(offers=list(_fold_similar_offers(offers)))
        if text.has_full_procedure(assessment):
            page = _shorten(page, judgement.plain_topics)
    steps = [
        structs.replace(step, text=cutover.put_in_order(step.text))
        for step in _search_after_stop(page.assessment.recovery_steps)
    ]
    offers = [structs.replace(it, text=cutover.put_in_order(it.text)) for it in page.offers]
    return _with_steps(page, steps)._replace(offers=offers)


def _shorten(page: Page, plain_topics: Collection[str]) -> Page:
    steps = [
        structs.replace(step, text=cutover.drop_needless_question(step.text))
        for step in page.assessment.recovery_steps
    ]
    page = _with_steps(page, steps)
    page = _drop_projections_if_offsets_stay(page)
    page = _decide_on_gap_in_one_step(page)
    page = _drop_doubt_about_plain_topics(page, plain_topics)
    page = _drop_signs_of_crash(page)
    return _drop_explained_findings(page)


def _with_steps(page: Page, steps: Sequence[Step]) -> Page:
    return page._replace(assessment=structs.replace(page.assessment, way_out=tuple(steps)))


# -- the order ---------------------------------------------------------------------------


def _search_after_stop(steps: Sequence[Step]) -> Sequence[Step]:
    """Move the hints about backups from a recovery's first step to its second.

    They would otherwise precede the command that stops the broker.
    """
    if not (steps and steps[0].text.endswith(way_out.AFTER_HINTS)):
        return steps
    stop, build, *rest = steps
    hints = stop.text.removeprefix(way_out.BEFORE_HINTS).removesuffix(way_out.AFTER_HINTS).strip()
    build = structs.replace(build, text=f"{hints} {cutover.as_next_action(build.text)}")
    return [cutover.STOP, build, *rest]


def _point_to_placeholders(assessment: Assessment) -> Iterator[str]:
    """Say how to keep the events that a recovery leaves out, while the reader still can."""
    with_left_out, with_lost_versions = (
        {(row.topic, row.partition) for row in assessment.impact if row.measure == measure}
        for measure in ("left_out", "missing_versions")
    )
    if with_left_out & with_lost_versions:
        yield applications.KEEP_LATER_EVENTS


# -- what does not apply -----------------------------------------------------------------


def _drop_projections_if_offsets_stay(page: Page) -> Page:
    """An older journal alone changes no offset, if the steps keep the logs."""
    steps = page.assessment.recovery_steps
    is_journal_older = any(OLDER_PART.get(it.code) == layout.JOURNAL for it in page.findings)
    if not is_journal_older or _names_a_topic(page.assessment) or cutover.START not in steps:
        return page
    needless = Step(f"{way_out.PREPARE_APPLICATIONS} {applications.REBUILD_PROJECTIONS}")
    return _with_steps(page, [step for step in steps if step != needless])


def _decide_on_gap_in_one_step(page: Page) -> Page:
    """Fold the optional recovery into the step that asks for the decision, before any start."""
    offer = next((it for it in page.offers if it.kind == "kept_gap" and it.command), None)
    steps = list(page.assessment.recovery_steps)
    for index, step in enumerate(steps):
        if offer and step.text.endswith(way_out.RECOVERY_REMOVES_GAP):
            question = step.text.removesuffix(way_out.RECOVERY_REMOVES_GAP)
            _action, *drawbacks, _advice = split_sentences(offer.text)
            steps[index] = Step(question + " ".join([*drawbacks, _REMOVE_GAP]), offer.command)
            other_offers = [item for item in page.offers if item is not offer]
            return _with_steps(page, steps)._replace(offers=other_offers)
    return page


def _drop_doubt_about_plain_topics(page: Page, plain_topics: Collection[str]) -> Page:
    """Do not mention transactions for a topic in which no file shows one."""
    entries = tuple(
        item
        for item in page.assessment.incomplete_transactions
        if item.certainty != "unknown" or item.topic not in plain_topics
    )
    return page._replace(
        assessment=structs.replace(page.assessment, incomplete_transactions=entries)
    )


def _drop_signs_of_crash(page: Page) -> Page:
    """Beside a worse incident, a crash changes no step."""
    worse = tuple(item for item in page.assessment.incidents if item.kind != "crash")
    if not worse:
        return page
    return page._replace(assessment=structs.replace(page.assessment, incidents=worse))


def _drop_explained_findings(page: Page) -> Page:
    """Leave out the findings that the incidents describe and the steps solve.

    If no figure names a topic, the findings that stop a broker stay, as the reason for the steps.
    """
    faults = set(map(id, select_faults(page.findings)))
    needs_reason = not _names_a_topic(page.assessment)

    def is_needed(item: Finding) -> bool:
        is_explained = id(item) in faults or INCIDENTS.get(item.code, "unknown") != "unknown"
        return not is_explained or (needs_reason and item.effect == "refuses")

    return page._replace(findings=tuple(filter(is_needed, page.findings)))


def _names_a_topic(assessment: Assessment) -> bool:
    """Does a figure say that a certain topic has lost records, or gets them back?"""
    return any(row.topic and row.group is None for row in assessment.impact)


def _fold_similar_offers(offers: Sequence[Offer]) -> Iterator[Offer]:
    """Of the optional steps that save the same kind of thing from backups, keep the first."""
    groups: dict[object, list[Offer]] = {}
    for item in offers:
        groups.setdefault(item.kind if item.backup_path else item, []).append(item)
    for first, *others in groups.values():
        if not others:
            yield first
            continue
        names = format_names(dict.fromkeys(_name_difference(item, first) for item in others))
        count = "is a similar step"
        if len(others) > 1:
            count = f"are {format_quantity(len(others), 'similar step')}"
        # The last sentence introduces the command.
        *sentences, advice = split_sentences(first.text)
        sentences += [f"There {count} for {names}, which --all prints.", advice]
        yield structs.replace(first, text=" ".join(sentences))


def _name_difference(item: Offer, first: Offer) -> str:
    """Return the group, topic or backup by which ``item`` differs from a similar step."""
    if (item.group, item.topic) != (first.group, first.topic):
        return item.group or item.topic or item.backup_path or ""
    return item.backup_path or ""
