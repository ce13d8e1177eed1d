"""The phase of a broker and its problems, as shown by ``/ready`` and the metrics.

``DIAGNOSTICS`` is the phase of a broker that cannot start on its log directory. It serves no
clients, but keeps running to report the reason.

Source: docs/spec/broker.md, sections 2.4, 4 and 9.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from typing import Final

from cursus.broker.runtime import Diagnostics
from cursus.replay.plan import Plan
from cursus.server.context.services import Services
from cursus.server.monitoring.health import OK


class Phase(Enum):
    """The phases from startup to shutdown."""

    STARTING = "starting"
    DIAGNOSTICS = "diagnostics"
    SERVING = "serving"
    STOPPING = "stopping"


_STARTING: Final = "broker initialization is in progress"
#: By step number, the checks that ``/ready`` shows if a startup step fails. The last one contains
#: the reason.
_CHECKS_BY_STEP: Final = {
    1: ("storage", "topic_metadata"),
    2: ("storage", "topic_metadata"),
    3: ("storage", "topic_metadata", "consumer_metadata"),
    4: ("storage", "topic_metadata", "consumer_metadata", "transaction_journal"),
    5: ("storage", "topic_metadata", "consumer_metadata", "transaction_journal", "checkpoints"),
}


class Readiness:
    """The state of one broker."""

    def __init__(self) -> None:
        self.phase = Phase.STARTING
        self.diagnostics: Diagnostics | None = None
        #: The result of the startup check, once it has finished.
        self.plan: Plan | None = None
        #: How many findings of the startup check can mean a loss, by topic and code.
        self.losses: Mapping[tuple[str, str], int] = {}
        self.services: Services | None = None
        #: Returns the reason why clients cannot be accepted, or ``None``.
        self.get_accept_failure: Callable[[], str | None] = lambda: None

    @property
    def is_ready(self) -> bool:
        """Would ``/ready`` answer 200?"""
        return all(result == OK for result in self.run_checks().values())

    def run_checks(self) -> dict[str, str]:
        """Return the result of every check by name: ``ok``, or the problem."""
        if self.phase is Phase.STOPPING:
            # "starting" is intended, even in a shutdown. Upstream Cursus has only a ready flag, and
            # gives this response whenever the flag is off (docs/spec/broker.md, sections 3 and 4).
            return {"broker": "starting"}
        if self.phase is Phase.DIAGNOSTICS:
            assert self.diagnostics is not None
            return diagnostic_checks(self.diagnostics)
        if self.phase is Phase.STARTING or self.services is None:
            return {"broker_startup": _STARTING}
        accept_problem = self.get_accept_failure()
        return {
            "broker_startup": OK if accept_problem is None else accept_problem,
            "storage": _join_problems(_storage_problems(self.services)),
            "topic_metadata": _join_problems(_manifest_problems(self.services)),
            "consumer_metadata": OK,
            "transaction_journal": self.services.storage.transactions.journal.problem or OK,
        }


def diagnostic_checks(diagnostics: Diagnostics) -> dict[str, str]:
    """Return the check results for a broker that did not start.

    The result of the failed check contains the step, code and cause of the failure.
    """
    *passed, failed = _CHECKS_BY_STEP[diagnostics.step]
    text = describe_refusal(diagnostics)
    if failed == "topic_metadata":
        text = f"manifest load failure: {text}"
    return {**dict.fromkeys(passed, OK), failed: text}


def describe_refusal(diagnostics: Diagnostics) -> str:
    """Return the step, code, place and cause of the failure, in one line."""
    where = f" at {diagnostics.path}" if diagnostics.path else ""
    if diagnostics.position is not None:
        where += f", byte {diagnostics.position}"
    step = f"step {diagnostics.step} {diagnostics.step_name}"
    return f"{step}: {diagnostics.code}{where}: {diagnostics.reason}"


def _join_problems(problems: Iterator[str]) -> str:
    return "\n".join(problems) or OK


def _storage_problems(services: Services) -> Iterator[str]:
    # Only partitions that were used since startup can have a write problem.
    for partition in services.storage.topics.used:
        cause = partition.log.failure
        if cause is not None:
            topic, number = partition.key
            yield (
                f"storage handler {topic}_{number} is not writable: "
                f"disk handler write unavailable until restart: {cause}"
            )
        elif (stalled := partition.log.stalled) is not None:
            yield stalled
    if (shortage := services.storage.space.describe_shortage()) is not None:
        yield shortage


def _manifest_problems(services: Services) -> Iterator[str]:
    manifest = services.storage.lifecycle.manifest
    if manifest.durability_warning is not None:
        yield f"metadata durability warning: {manifest.durability_warning}"
