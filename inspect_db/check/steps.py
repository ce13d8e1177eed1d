"""The model of a recovery step, and its rendering for ``verdict``, ``recover`` and the browser.

Planning works with :class:`PlannedStep`, and finds a step by its ``kind``. :func:`to_rows` then
words each one, once, in the order in which a person follows it::

    START_APPLICATIONS.with_notes("before", "Rebuild projections.")
    -> Step("Rebuild projections. Then start the applications.")

JSON, databases and reports store only these rows. Every output shows a row as it is, whichever
release has stored it, and :func:`lay_out` only breaks it into lines.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

from cursus.console.display import safe_line, safe_text
from cursus.console.terminal import Command
from inspect_db.check.assessment import Step

StepKind = Literal[
    "stop",  # the applications and the broker
    "search",  # for the missing data
    "save",  # records, to a directory outside the log directory
    "rename",  # files, back to their original names
    "repair",  # files, settings or groups
    "build",  # a new directory, which ``cursus repair`` also installs
    "install",  # another directory in place of the old one
    "decide",
    "start",  # the broker
    "offsets",  # restore those of the consumers
    "applications",  # prepare and start them
    "backup",
    "rerun",  # the verdict or the recovery, which then has further steps
]
#: In the order of the text, in which the action follows the notes ``before``.
Role = Literal[
    "before",  # what must be done or known first
    "after",  # reasons, conditions and warnings
    "connection",  # options that the command needs to reach the broker
    "lead_in",  # introduces the command, and ends with a colon
]
_SENTENCE_BREAK: Final = re.compile(r"(?<=\S\.) (?=\S)")
#: Backticks mark a command in all our messages. One that ends a text gets a line of its own.
_CLOSING_COMMAND: Final = re.compile(r"(.*:) `([^`]+)`", re.DOTALL)


class Note(NamedTuple):
    """Whole sentences that accompany the action of a step."""

    role: Role
    text: str


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """A step whose text is not yet put together. ``action`` is an imperative sentence."""

    kind: StepKind
    action: str
    command: str | None = None
    notes: tuple[Note, ...] = ()
    #: What happens if the consumer offsets are not restored.
    if_skipped: str | None = None
    #: A person must choose or adapt the command. Scripts run the ``command`` of every row, so this
    #: one is stored in the text.
    is_manual: bool = False

    def with_notes(self, role: Role, *texts: str) -> PlannedStep:
        """Return this step with further notes. Empty texts are left out."""
        return replace(self, notes=(*self.notes, *(Note(role, text) for text in texts if text)))

    def as_example(self) -> PlannedStep:
        """Return this step with its command, if any, as a mere example."""
        if self.command is None:
            return self
        return replace(self, is_manual=True).with_notes("lead_in", "For example:")


def _lower_initial(sentence: str) -> str:
    return sentence[:1].lower() + sentence[1:]


def find_step(steps: Sequence[PlannedStep], *kinds: StepKind) -> int:
    """Return the index of the first step of one of these kinds, or else the number of steps."""
    return next((index for index, step in enumerate(steps) if step.kind in kinds), len(steps))


def has_step(steps: Iterable[PlannedStep], *kinds: StepKind) -> bool:
    """Is any step of one of these kinds?"""
    return any(step.kind in kinds for step in steps)


def add_notes(
    steps: Iterable[PlannedStep], kind: StepKind, role: Role, *texts: str
) -> list[PlannedStep]:
    """Add notes to each step of a kind."""
    return [step.with_notes(role, *texts) if step.kind == kind else step for step in steps]


def to_rows(steps: Iterable[PlannedStep]) -> tuple[Step, ...]:
    """Return the steps as they are stored and shown."""
    return tuple(
        Step(
            compose_text(step),
            None if step.is_manual else step.command,
            restores_offsets=step.kind == "offsets",
            if_skipped=step.if_skipped,
        )
        for step in steps
    )


def compose_text(step: PlannedStep) -> str:
    """Join the action and the notes of a step."""

    def select(*roles: Role) -> list[str]:
        return [note.text for role in roles for note in step.notes if note.role == role]

    action = step.action
    if before := select("before"):
        action = f"Then {_lower_initial(action)}"
    # Nothing in a log directory says how its broker is run.
    if step.kind in {"stop", "start"} and not step.is_manual:
        action = f"{action.removesuffix('.')}, for example:"
    text = " ".join([*before, action, *select("after", "connection", "lead_in")])
    return f"{text} `{step.command}`" if step.is_manual else text


# -- stored rows -------------------------------------------------------------------------


def find_command(rows: Sequence[Step], program: str) -> int | None:
    """Return the index of the row that runs ``program``, such as ``cursus replace``, if any.

    A row has no kind, but its command is an interface that all releases share.
    """
    commands = (row.command or "" for row in rows)
    return next((n for n, it in enumerate(commands) if it.startswith(f"{program} ")), None)


class StepLayout(NamedTuple):
    """The unescaped sentences of a step, and the command that is shown below them."""

    sentences: list[str]
    command: str | None


def lay_out(row: Step) -> StepLayout:
    """Break a row into lines."""
    if_skipped = [row.if_skipped] if row.if_skipped else []
    if row.command is None and (parts := _CLOSING_COMMAND.fullmatch(row.text)):
        *sentences, lead_in = split_sentences(parts[1])
        return StepLayout([*sentences, *if_skipped, lead_in], safe_text(parts[2]))
    return StepLayout([*split_sentences(row.text), *if_skipped], row.command)


def format_step(label: str, layout: StepLayout, *, command_indent: int = 0) -> Iterator[str]:
    """Yield the lines of a step for a terminal. ``label`` is its number or bullet."""
    (first, *others), command = layout
    indent = " " * (len(label) + 1)
    yield f"{label} {first}"
    yield from (indent + sentence for sentence in others)
    if command is not None:
        yield Command(indent + " " * command_indent + command)


def split_sentences(text: str) -> list[str]:
    """Split a text after each full stop.

    A quoted name or a command in backticks stays on one line, even if it contains a full stop.
    """
    sentences: list[str] = []
    for piece in _SENTENCE_BREAK.split(text):
        inside_quotes = sentences and any(sentences[-1].count(mark) % 2 for mark in '"`')
        if inside_quotes:
            sentences[-1] += f" {piece}"
        else:
            sentences.append(piece)
    return sentences


def format_optional_steps(steps: Iterable[Step]) -> Iterator[str]:
    """Yield the escaped lines of a list without numbers."""
    for it in steps:
        yield from format_step("-", lay_out(Step(safe_line(it.text), it.command)))


def format_staying_out(steps: Sequence[Step]) -> Iterator[str]:
    """Yield the section of a repair with the ``steps`` that save what it leaves in a copy."""
    if steps:
        yield "Some records stay out, although a copy has them:"
        yield from format_optional_steps(steps)
