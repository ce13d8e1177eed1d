"""A finding describes a problem in a log directory, and what a broker does about it.

A finding has a ``code`` and a location (``path``, byte ``position`` and ``length``). ``effect`` is
the effect on the startup of a broker, and ``step`` is the startup step. ``lost`` describes the lost
data, if it is known.

Each code has an entry in :mod:`cursus.catalogue`, with its meaning, the advice, and the default
severity, effect and step. Create findings with :func:`finding`, which refuses unknown codes.

Source: docs/spec/README.md, decisions 20 and 23.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from cursus.catalogue import FINDINGS
from cursus.catalogue import Effect as Effect
from cursus.catalogue import Severity as Severity
from cursus.catalogue import Step as Step

#: The five steps of startup, in order.
STEP_NAMES: Final[Mapping[int, str]] = frozendict(
    {
        1: "topic_manifest",
        2: "topic_storage",
        3: "consumer_metadata",
        4: "transaction_journal",
        5: "checkpoints",
    }
)

#: All effects, from the worst to the least severe. The worst effect among the findings determines
#: the verdict, which tells the user whether a broker would start on the directory.
EFFECT_ORDER: Final[tuple[Effect, ...]] = (
    "refuses",  # the broker does not start
    "unknown",  # the inspector cannot read something that the broker may be able to read
    "data_missing",  # the broker starts, but data that once existed is missing
    "repairs",  # the broker truncates a log or the journal, or handles the lost end of a log
    "recovers",  # the broker handles the problem as a normal part of its startup
    "ignores",
)
#: Effects with which a broker does not start on the directory as it is, or starts without data.
NOT_CLEAN: Final = frozenset({"refuses", "unknown", "data_missing", "repairs"})
#: The same without repairs, which an ordinary crash causes too.
WORSE_THAN_A_CRASH: Final = NOT_CLEAN - {"repairs"}
#: Effects that claim damaged files. The unfinished writes of a running broker can look the same.
CLAIMS_A_FAULT: Final = NOT_CLEAN - {"unknown"}


@dataclass(frozen=True, slots=True)
class Lost:
    """The amount of lost data. ``None`` means that a value is unknown."""

    bytes: int | None = None
    records: int | None = None
    first_offset: int | None = None
    last_offset: int | None = None


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem in a log directory.

    ``path`` is relative to ``log_dir`` and uses ``/`` as the separator. Bytes that are not valid
    UTF-8 are decoded with ``surrogateescape``. ``position`` and ``length`` are in bytes. They are
    ``None`` if the finding is about the whole file. ``detail`` contains the values from ``message``
    in machine-readable form. Its keys are fixed names such as ``topic``, ``partition``, ``group``,
    ``offset``, ``epoch``, ``revision``, ``transactional_id``, ``expected`` and ``found``. The
    output of ``--json`` does not include ``detail``.
    """

    code: str
    path: str
    severity: Severity
    effect: Effect
    step: Step | None
    message: str
    action: str
    position: int | None = None
    length: int | None = None
    lost: Lost | None = None
    detail: Mapping[str, object] = field(default_factory=dict, hash=False)


def finding(
    code: str,
    path: str,
    *,
    position: int | None = None,
    length: int | None = None,
    message: str | None = None,
    severity: Severity | None = None,
    effect: Effect | None = None,
    step: Step | None = None,
    lost: Lost | None = None,
    **detail: object,
) -> Finding:
    """Create a finding. Missing values are taken from the catalogue.

    Raises ``KeyError`` for an unknown code.
    """
    entry = FINDINGS[code]
    return Finding(
        code=code,
        path=path,
        severity=severity or entry.severity,
        effect=effect or entry.effect,
        step=step if step is not None else entry.step,
        message=message or entry.meaning,
        action=entry.action,
        position=position,
        length=length,
        lost=lost,
        detail=detail,
    )


class FormatError(ValueError):
    """A decoder cannot read some bytes, or an encoder cannot write a value.

    ``code`` is a key of :data:`cursus.catalogue.FINDINGS`. ``position`` is relative to the start of
    the decoded bytes. ``detail`` contains additional values such as ``field``.
    """

    def __init__(
        self, code: str, message: str, *, position: int | None = None, **detail: object
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.position = position
        self.detail = detail
