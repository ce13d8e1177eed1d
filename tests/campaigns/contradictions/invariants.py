"""Check the invariants between a verdict, the startup that follows, and the next verdict.

The campaign and its tests call :func:`check_seed` for each seed. It generates a directory, checks
it, and shrinks it if it fails.

1. *foreseen*: a start goes exactly when the verdict said so; it raises nothing.
2. *untouched*: a directory whose verdict refuses is left as it was. *refused*: on
   certain contradictions (``refusals``) every verdict refuses.
3. *finished*: what the journal holds for a transaction that is decided is in the
   logs and groups afterwards.
4. *settled*: the next verdict is not worse, except for an announced gap, and leaves nothing to do.
5. *reported*: what is certainly lost (``proofs``) is in the verdict, before the start.
6. *retried*: a producer can send again what is certainly lost, and it is appended.
7. *explained*: what changed on the disk is what the actions said (``changes``).
"""

import traceback
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from campaigns.contradictions import adapter, changes, encoding, mutations, proofs, refusals, scene
from campaigns.contradictions.scene import Files

#: From best to worst.
VERDICTS: Final = (
    "starts_clean",
    "starts_with_repairs",
    "starts_with_damage",
    "undetermined",
    "refuses",
)


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant, with a description of the violation."""

    invariant: str
    text: str

    def __str__(self) -> str:
        return f"{self.invariant}: {self.text}"


def examine(before: Files) -> tuple[str, list[Violation]]:
    """Get a verdict, start, and get another. Return the first verdict and all violations."""
    try:
        return _examine(before)
    except Exception as error:  # nothing that stands in a directory may end a judgement
        place = traceback.extract_tb(error.__traceback__)[-1]
        text = f"{type(error).__name__}: {error} ({place.name}, line {place.lineno})"
        return "none", [Violation("foreseen", text)]


def _examine(before: Files) -> tuple[str, list[Violation]]:
    unsent: list[str] = []
    started = adapter.start(
        before, lambda storage: unsent.extend(find_rejected_retries(before, storage))
    )
    found = str(started.verdict["startup_verdict"])
    possible = found.startswith("starts")
    if possible != started.ready:
        text = f"{found}, and the start ended in {started.failure or 'open storage'}"
        return found, [Violation("foreseen", text)]
    if not possible:
        changed = sorted(changes.find_changed_paths(before, started.files))
        return found, [Violation("untouched", f"changed {changed}")] if changed else []
    wrong = [
        Violation("refused", f"{found}, but {code}: {reason}")
        for code, reason in refusals.reasons(before)
    ]
    wrong += [
        Violation("finished", text) for text in find_unfinished_commits(before, started.files)
    ]
    again = adapter.judge(started.files)
    wrong += [Violation("settled", text) for text in unsettled(started.verdict, again)]
    wrong += [
        Violation("reported", text) for text in find_unreported_losses(before, started.verdict)
    ]
    wrong += [Violation("retried", text) for text in unsent]
    reported = changes.find_unexplained_changes(before, started.files, started.verdict["actions"])
    return found, wrong + [Violation("explained", text) for text in reported]


def find_unfinished_commits(before: Files, after: Files) -> list[str]:
    """Find what a decided transaction has staged and startup did not write."""
    decided = proofs.Directory(before).transactions
    found = proofs.Directory(after)
    missing = []
    for name, state in decided.items():
        if state["state"] == "committing":
            logs = {key: log for key, (_, log) in found.logs.items()}
            missing += proofs.missing_records(found, name, state, lambda key: logs.get(key, []))  # noqa: B023
            missing += proofs.missing_offsets(found, state)
    return missing


def unsettled(first: Mapping[str, Any], second: Mapping[str, Any]) -> list[str]:
    found = []
    one, other = first["startup_verdict"], second["startup_verdict"]
    if any(item["kind"] == "skip_lost_offsets" for item in first["actions"]):
        one = "starts_with_damage"  # the announced gap keeps the loss visible
    if VERDICTS.index(other) > VERDICTS.index(one):
        cause = [item for item in second["findings"] if item["severity"] != "info"][:1]
        found.append(f"{one} became {other}: {[(c['code'], c['message']) for c in cause]}")
    if second["actions"]:
        left = [(item["kind"], item["path"]) for item in second["actions"]]
        found.append(f"the next start has to do {left}")
    return found


def find_rejected_retries(before: Files, storage: Any) -> list[str]:
    """Find producers whose retry of a lost record is treated as a duplicate."""
    found = []
    for key, name, (epoch, sequence) in proofs.lost_producers(proofs.Directory(before)):
        if name.startswith("txn-"):
            continue  # only a broker writes in these names
        end = adapter.log_end(storage, *key)
        if end < encoding.LAST:
            answer = adapter.publish(storage, *key, name, sequence + 1, epoch)
            if adapter.log_end(storage, *key) != end + 1:
                found.append(f"{name} sends {sequence + 1} again to {key}: {answer}, not appended")
    return found


def find_unreported_losses(before: Files, verdict: Mapping[str, Any]) -> list[str]:
    """Losses that the verdict does not mention although it lets a broker start.

    What lies in a place that is reported already needs no finding of its own
    (docs/spec/README.md, decision 65).
    """
    reported = {item["code"] for item in verdict["findings"]}
    harmless = {"ignores", "recovers"}
    places = [item["path"] for item in verdict["findings"] if item["effect"] not in harmless]
    found = []
    for code, path in proofs.losses(before):
        log = path.partition(":")[0].removesuffix(".producers").replace("/partition_", "/")
        topic, _, partition = log.rpartition("/")
        damaged = any(place.startswith(f"{topic}/partition_{partition}_") for place in places)
        if code not in reported and not (code in proofs.IN_LOGS and damaged):
            found.append(f"{verdict['verdict']}, but {code} at {path}")
    return found


# -- one directory from a seed ------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Failure:
    """A directory that violates an invariant, shrunk as far as possible."""

    seed: str
    applied: tuple[str, ...]
    without: tuple[str, ...]
    complaints: tuple[Violation, ...]

    def __str__(self) -> str:
        lines = [f"seed {self.seed!r}, without {list(self.without)}:", *self.applied]
        return "\n    ".join([*lines, *map(str, self.complaints)])


def directory(
    seed: str, without: tuple[str, ...] = (), keep: frozenset[int] | None = None
) -> tuple[Files, list[str]]:
    """Return the mutated directory of a seed, and a description of the mutations."""
    played = scene.compose(seed, without)
    files = scene.files(played)
    return files, mutations.mutate(played, files, seed, keep)


def check_seed(seed: str) -> tuple[str, Failure | None]:
    """Examine the directory of one seed: its verdict, and the failure if there is one."""
    verdict, wrong = examine(directory(seed)[0])
    return verdict, shrink_failure(seed, wrong) if wrong else None


def shrink_failure(seed: str, wrong: list[Violation]) -> Failure:
    """Omit parts of the history and mutations for as long as the same invariant fails."""
    invariant, without, keep = wrong[0].invariant, (), frozenset(range(3))
    choices: list[tuple[tuple[str, ...], frozenset[int]]] = []
    for part in reversed(scene.PARTS):
        choices.append(((part,), frozenset()))
    choices += [((), frozenset({number})) for number in range(3)]
    for parts, dropped in choices:
        fewer = ((*without, *parts), keep - dropped)
        _, found = examine(directory(seed, *fewer)[0])
        if any(item.invariant == invariant for item in found):
            (without, keep), wrong = fewer, found
    return Failure(seed, tuple(directory(seed, without, keep)[1]), without, tuple(wrong))
