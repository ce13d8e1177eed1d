"""Invariants for ``advice.py``: a recovery must report each topic setting that it weakens.

A topic must not become accessible to more users, or lose its compaction, without a warning. Each
function yields its violations. The expected settings in a source, such as a backup, come from the
ledger at the time when that source was written.
"""

import json
import re
from itertools import product

import msgspec

from campaigns.incidents.application import OFFICE, TOPICS
from campaigns.incidents.exemptions import InAdvice
from campaigns.incidents.invariants import MANIFEST
from inspect_db import bootstrap

PRINCIPALS = ("ads", "hr", "temp", "anybody")
#: These members of a result list all topics, or are the first to be left out of the screen.
_NO_WARNINGS = {"topics", "groups", "steps", "notes", "missing"}


def _grants(settings):
    """The application uses no policy but ``open`` and ``acl``."""
    rights = set(product(("read", "write"), PRINCIPALS))
    if settings.get("auth_policy", "open") == "open":
        return rights
    return {(verb, who) for verb, who in rights if who in (settings.get(f"{verb}_acl") or ())}


def _is_weaker(settings, source):
    compacts = ["compact" in it.get("cleanup_policy", "") for it in (settings, source)]
    return bool(_grants(settings) - _grants(source)) or compacts == [False, True]


def _own_settings(scenario):
    """What the manifest of the directory says, or ``None`` if it is lost or damaged."""
    data = scenario.unmoved.get(MANIFEST, [b""])[0].removeprefix(b"\xef\xbb\xbf")
    for stop in scenario.days.stops:
        if data == stop.files[MANIFEST][0]:
            return stop.ledger.settings
    return scenario.ledger.settings if data == scenario.last_manifest else None


def _to_be_named(scenario, result):
    """``result`` has the settings of each topic. Return the topics that need a warning."""
    own, left = _own_settings(scenario), scenario.unmoved.get(MANIFEST, [b""])[0]
    sources = [copy.ledger.settings for copy in scenario.named] + [own or {}]
    unknown = {topic for topic in result if not any(topic in it for it in sources)}
    if own is None:
        # What a damaged manifest still has must be right. If zeros may have destroyed a protection
        # that an older copy lacks, no file shows it.
        truth = scenario.ledger.settings
        kept = {topic for topic in truth if f'"{topic}"'.encode() in left}
        due = InAdvice.ZEROED_PROTECTION.subtract(kept, kept - unknown if b"\0" in left else ())
        sources.append({it: truth[it] for it in due})
        unknown -= kept
    pairs = product(result, sources)
    return unknown | {
        it for it, declared in pairs if it in declared and _is_weaker(result[it], declared[it])
    }


def _topics_in(text):
    """Return the topics that a text names. A name inside a path does not count as a warning."""
    return {*TOPICS, "trial"} & set(re.findall(r"\w+", re.sub(r"\S*/\S*", "", text)))


def a_result_names_what_it_opens(scenario, recovery):
    due = _to_be_named(scenario, {item["name"]: item["policy"] for item in recovery.definitions})
    warnings = [value for name, value in recovery.report.items() if name not in _NO_WARNINGS]
    if silent := sorted(due - _topics_in(json.dumps(warnings, indent=0))):
        yield f"the JSON of recover has no warning about the settings of {silent}"
    first_lines = recovery.screen.partition("\nIt has ")[0]
    named = _topics_in(first_lines)
    counts_the_rest = len(named) >= 5 and re.search(r"\d (more|other)", first_lines)
    if due - named and not counts_the_rest:
        yield f"the first lines of recover do not name {sorted(due - named)}"


def expectations_open_nothing_silently(scenario, operator):
    """The operator has kept a file from the first day, and may have added today's entries to it."""
    ledgers = [(scenario.days.earlier or scenario.days.stops)[0].ledger]
    ledgers += [scenario.days.stops[-1].ledger] * (scenario.expects == "contradictory")
    topics = [{"topic": topic, **it.settings[topic]} for it in ledgers for topic in OFFICE]
    (operator.work / "kept.json").write_text(json.dumps({"topics": topics}))
    command = f"inspect-db recover {operator.evidence} -o trial/new --expect kept.json"
    (operator.work / "trial").mkdir()
    screen = operator.run(f"{command} 2>&1", (0, 1, 3))
    if not (operator.work / "trial/new").exists():
        if not _topics_in(screen) & set(OFFICE):
            yield f"recover refuses the expectations, and names no topic: {screen}"
    elif scenario.expects == "contradictory":
        yield "recover accepts expectations whose entries contradict each other"
    else:
        found = a_result_names_what_it_opens(scenario, operator.recovery(command, screen))
        yield from (f"with outdated expectations, {text}" for text in found)


def a_plan_has_its_doubts(scenario, operator):
    """``bootstrap-plan`` has a doubt about each topic whose settings it weakens or cannot know."""
    sources = (scenario.ledger, *(copy.ledger for copy in scenario.named))
    if not scenario.files or all(it.settings == _own_settings(scenario) for it in sources):
        return
    copies = list(map(str, operator.backups))
    plan = bootstrap.plan(str(operator.logs), backup_dir=str(operator.work), fill_from=copies)
    planned = {item.topic: msgspec.to_builtins(item) for item in plan.expectations.topics}
    # The plan keeps the name of a renamed folder, which no source knows.
    planned = {topic: planned[topic] for topic in planned.keys() & {*TOPICS, "trial"}}
    if silent := sorted(_to_be_named(scenario, planned) - _topics_in(" ".join(plan.doubts))):
        yield f"bootstrap-plan has no doubt about the settings of {silent}"
