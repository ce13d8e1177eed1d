"""Collect the findings of one run of the startup check, each under its step."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import chain

from cursus import layout
from cursus.catalogue.findings import STEP_NAMES, Finding, Step, finding
from cursus.replay.finding_limits import describe_wrong_type
from cursus.replay.interfaces import Evidence
from cursus.replay.later_start import WriterRules
from cursus.replay.survey.manifest import ManifestReplay
from cursus.replay.survey.rescued import report_rescued_files
from cursus.replay.verdicts import (
    JOURNAL_STEP,
    MANIFEST_STEP,
    may_stop_startup,
    startup_step_of_log,
)


class StepFindings:
    """The findings so far. Iterating gives those that belong to a step, in the order of the steps.

    With ``writer``, they get the effects that they have on the release that wrote the directory.
    """

    def __init__(self, writer: WriterRules | None) -> None:
        self.by_step: dict[int, list[Finding]] = {step: [] for step in STEP_NAMES}
        self.without_step: list[Finding] = []
        self._writer = writer

    def __iter__(self) -> Iterator[Finding]:
        return chain(*self.by_step.values())

    def add(self, findings: Iterable[Finding], step: Step) -> None:
        """Add findings. Findings without a step get ``step``."""
        for item in self._writer.translate(findings) if self._writer else findings:
            if item.step is None:
                item = replace(item, step=step)
            self.by_step[item.step or step].append(item)

    def adapt(self, adapt: Callable[[Finding], Finding]) -> None:
        """Replace every finding by the result of ``adapt``."""
        for items in (*self.by_step.values(), self.without_step):
            items[:] = map(adapt, items)

    def extend_message(self, target: Finding, missing: str) -> None:
        """Add a description of the missing data to a finding."""
        for step in self.by_step.values():
            for index, item in enumerate(step):
                if (item.code, item.path) == (target.code, target.path):
                    step[index] = replace(item, message=f"{item.message}. Among them are {missing}")

    def add_from_listing(self, evidence: Evidence, manifest: ManifestReplay) -> None:
        """Add the findings from listing the directory, each to the step that would hit it."""
        lock = evidence.get(layout.LOG_DIR_LOCK)
        if lock is not None and lock.type != "file":
            # The broker locks this file first. It must be a regular file.
            text = describe_wrong_type("the lock file of the log directory", lock.type)
            self.add(
                [finding("not_regular_file", lock.path, message=text, step=MANIFEST_STEP)],
                MANIFEST_STEP,
            )
        for item in evidence.walk_findings:
            step = item.step
            if step is None and may_stop_startup(item):
                step = _step_of(item.path)
            if step is not None:
                self.add([item], step)
            elif may_stop_startup(item):
                # A broker would not open this file, so it would not notice the problem.
                self.without_step.append(replace(item, effect="ignores", severity="info"))
            else:
                self.without_step.append(item)
        self.without_step += report_rescued_files(evidence, manifest)


def _step_of(path: str) -> Step | None:
    """Return the first step in which a broker has to read this file or directory."""
    name = path.partition("/")[0]
    if name == layout.MANIFEST:
        return MANIFEST_STEP
    if name == layout.JOURNAL:
        return JOURNAL_STEP
    if layout.is_topic_name(name):
        return startup_step_of_log(internal=name == layout.INTERNAL_TOPIC and "/" in path)
    return None
