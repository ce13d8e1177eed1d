"""Collect topic policies from a log directory and its backups, even from damaged manifests.

The salvage and the bootstrap plan compare them with the policies that a restore would apply, and
warn if a topic would admit more clients or lose its compaction.
"""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from difflib import get_close_matches
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.json import canonical as canonical_json
from cursus.formats.metadata import access_risks
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import Policy
from cursus.formats.recovery.salvage_report import Report
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.plan import Plan
from inspect_db.check import classification
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.metadata.definitions import read_declared_topics

_MANIFEST_BYTES: Final = 64 << 20
_BEFORE_ENTRY: Final = re.compile(r'(?=\{\s*"name"\s*:)')
#: The policy of a topic with only a compaction marker, which shows neither who had access, nor
#: whether retention applied too.
_COMPACTED: Final = Policy(cleanup_policy="delete,compact")
#: Exceptions for documents that cannot be decoded or that lack an expected field.
UNREADABLE: Final = (
    KeyError,
    RecursionError,
    TypeError,
    UnicodeDecodeError,
    UnreadableError,
    canonical_json.JsonError,
    msgspec.MsgspecError,
)


def collect_by_source(
    evidence: Evidence, plan: Plan, comparisons: Sequence[Comparison]
) -> dict[str, dict[str, Policy]]:
    """Return the topic policies of the directory and of each backup, by the source's label."""
    backup_policies = {
        it.backup.label: _read_policies(it.backup.evidence, it.backup.plan) for it in comparisons
    }
    # If the settings of a topic are lost, only its markers show that it was compacted.
    compacted = {
        it.topic: _COMPACTED for it in list_unexplained_markers(evidence, plan) if it.topic
    }
    return {
        "the old manifest": _read_policies(evidence, plan),
        **backup_policies,
        "the old broker": compacted,
    }


def list_unexplained_markers(evidence: Evidence, plan: Plan) -> list[Entry]:
    """Return the markers of compaction in the topics whose own settings are lost or outdated."""
    is_outdated = classification.is_manifest_outdated(classification.classify_findings(plan))
    declared = () if is_outdated else read_declared_topics(evidence, plan) or ()
    # A rebuild also puts a marker beside a long range of lost offsets.
    rebuilt = {
        key
        for key, it in plan.partitions.items()
        if it.log.lost_offsets and not it.log.was_compacted
    }
    markers = (it for it in evidence.entries if it.kind is layout.FileKind.COMPACTION_MARKER)
    return [
        it for it in markers if it.topic not in declared and (it.topic, it.partition) not in rebuilt
    ]


def add_access_risks(report: Report, sources: Mapping[str, access_risks.Policies]) -> Report:
    """Add to a salvage's report the topics that a restore would leave less protected.

    ``sources`` is the result of :func:`collect_by_source`. The operator can later override the
    saved settings with an ``expected.json`` file. So the report also keeps each policy that differs
    from the saved one, and the check can be repeated without the sources.
    """
    saved_policies = access_risks.policies_by_topic(
        item.definition for item in report.topics if item.definition
    )
    topics = [item.topic for item in report.topics]
    # Include topics of which nothing was saved, because an ``expected.json`` can create them.
    other_policies = {}
    for name, policies in sources.items():
        differing = {topic: it for topic, it in policies.items() if it != saved_policies.get(topic)}
        if differing:
            other_policies[name] = differing
    report = msgspec.structs.replace(report, other_policies=other_policies)
    # Without an ``expected.json``, a restore closes the other topics.
    closed = access_risks.closed_policy()
    restored_policies = {topic: saved_policies.get(topic, closed) for topic in topics}
    return msgspec.structs.replace(report, access=report.find_access_risks(restored_policies))


def read_raw_manifest_entries(evidence: Evidence) -> tuple[dict[str, dict[str, Any]], bool]:
    """The entries of a manifest that may be invalid, and whether text follows its end."""
    try:
        data = evidence.read(layout.MANIFEST, _MANIFEST_BYTES)
        _, end = canonical_json.parse_prefix(data)
        entries = msgspec.json.decode(data[:end])["topics"]
    except UNREADABLE:
        return {}, False
    objects = [it for it in entries if isinstance(it, dict)] if isinstance(entries, list) else []
    return {it["name"]: it for it in objects if isinstance(it.get("name"), str)}, end < len(data)


def read_surviving_entries(evidence: Evidence) -> dict[str, dict[str, Any]]:
    """The entries that are whole, even if the manifest is no longer JSON. They define no topic."""
    entries, _ = read_raw_manifest_entries(evidence)
    if entries:
        return entries
    with suppress(UnreadableError):
        text = evidence.read(layout.MANIFEST, _MANIFEST_BYTES).decode(errors="replace")
        for part in _BEFORE_ENTRY.split(text)[1:]:
            with suppress(ValueError, RecursionError):
                entry, _ = json.JSONDecoder().raw_decode(part)
                if isinstance(name := entry["name"], str) and layout.is_topic_name(name):
                    entries[name] = entry
    return entries


def salvage_policy(entry: Mapping[str, Any]) -> Policy:
    """The fields of a policy that are still valid in an entry of a damaged manifest."""
    raw_policy = entry.get("policy")
    valid_fields: dict[str, Any] = {}
    for name, value in raw_policy.items() if isinstance(raw_policy, dict) else ():
        with suppress(msgspec.ValidationError, FormatError):
            topic_manifest.normalize_policy(msgspec.convert({name: value}, Policy))
            valid_fields[name] = value
    policy = topic_manifest.normalize_policy(msgspec.convert(valid_fields, Policy))
    # The access mode is lost, but the access lists suggest that the topic was restricted.
    if "auth_policy" not in valid_fields and (policy.read_acl or policy.write_acl):
        return replace(policy, auth_policy="acl")
    return policy


def _read_policies(evidence: Evidence, plan: Plan) -> dict[str, Policy]:
    """Return the policies that a manifest still shows, even if it is damaged."""
    if (declared := read_declared_topics(evidence, plan)) is not None:
        return access_risks.policies_by_topic(declared.values())
    entries = read_surviving_entries(evidence)
    return {name: _suspect_compaction(entry) for name, entry in entries.items()}


def _suspect_compaction(entry: Mapping[str, Any]) -> Policy:
    """Read a damaged entry only for the warnings, so that a wrong letter hides no compaction."""
    policy, raw_policy = salvage_policy(entry), entry.get("policy")
    if policy.cleanup_policy == "delete" and isinstance(raw_policy, dict):
        for value in (it for it in raw_policy.values() if isinstance(it, str)):
            if similar := get_close_matches(value[:20], ("compact", "delete,compact"), cutoff=0.8):
                return replace(policy, cleanup_policy=similar[0])
    return policy
