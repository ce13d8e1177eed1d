"""Find the topics of a recovery whose settings are lost, or may be wrong.

``expected`` is the content of the file of ``--expect``, whose settings replace the saved ones.
"""

from collections.abc import Sequence
from typing import NamedTuple

from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.formats.metadata import access_risks
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery import expectations
from cursus.formats.recovery.expectations import Expectations
from cursus.formats.recovery.salvage_report import Report
from inspect_db import sources
from inspect_db.bootstrap.definitions import close_topic, infer_topics
from inspect_db.failure import Failure
from inspect_db.recovery.restore_step import to_expected_topics


class SettingsReview(NamedTuple):
    """What the operator must know about the new topics.

    ``guessed_topics`` have lost their settings, or have only those of a damaged manifest.
    ``draft`` is an ``expected.json`` that the operator can correct, and pass to another run.
    """

    guessed_topics: list[str]
    outdated_topics: tuple[str, ...]
    open_topics: tuple[str, ...]
    risks: tuple[access_risks.Risk, ...]
    draft: bytes | None


def review_settings(
    definitions: Sequence[TopicDefinition],
    expected: Expectations | None,
    salvage_report: Report,
    *,
    is_manifest_outdated: bool,
) -> SettingsReview:
    """Find those ``definitions`` of the new directory that may be wrong."""
    expected = expected or Expectations()
    policies = access_risks.policies_by_topic(definitions)
    guessed = sorted(policies.keys() - _find_defined_topics(expected, salvage_report))
    risks = salvage_report.find_access_risks(
        policies, {access_risks.EXPECTATIONS: expected.policies}
    )
    outdated = policies.keys() - expected.policies if is_manifest_outdated else set()
    # A closed topic is safe until its owner alters it, so it needs no second run.
    closed = {risk.topic for risk in risks if risk.kind == "closed"}
    doubtful = outdated.union(risk.topic for risk in risks) - closed
    return SettingsReview(
        guessed_topics=guessed,
        outdated_topics=tuple(sorted(outdated.difference(guessed))),
        open_topics=tuple(name for name in guessed if policies[name].auth_policy == "open"),
        risks=risks,
        draft=_draft_settings(doubtful, definitions, expected) if doubtful else None,
    )


def _find_defined_topics(expected: Expectations, salvage_report: Report) -> set[str]:
    """Return the topics whose definition is in the salvage, or in the file of ``--expect``."""
    return {it.topic for it in salvage_report.topics if it.definition} | expected.policies.keys()


def _draft_settings(
    topics: set[str], definitions: Sequence[TopicDefinition], expected: Expectations
) -> bytes:
    names = topics.difference(expected.policies)
    drafted = to_expected_topics(item for item in definitions if item.name in names)
    return expectations.encode(Expectations((*drafted, *expected.topics), expected.groups))


def add_undefined_topics(
    expected: Expectations | None, source: sources.Source, salvage_report: Report
) -> Expectations:
    """Return the expectations of a translation, and what the files show of other topics."""
    expected = expected or Expectations()
    defined = _find_defined_topics(expected, salvage_report)
    undefined = {item.topic for item in salvage_report.topics} - defined
    if not undefined:
        return expected
    try:
        with LogDirectory.at(source.require_files()) as evidence:
            topics = list(infer_topics(evidence, salvage_report.partitions, undefined))
    except LogDirectoryError as error:
        raise Failure.of(error) from None
    # The restore closes the others by itself, and also finds events in their first records.
    inferred = [it for it in topics if it != close_topic(it.topic, it.partitions)]
    return Expectations((*expected.topics, *inferred), expected.groups)
