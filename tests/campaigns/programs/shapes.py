"""The choices that make up a program, and the limits of the commit rule that a draw leaves out."""

from dataclasses import dataclass, fields, replace
from random import Random

#: The ``max_records`` of each ``get_many()``.
BATCH_SIZE = 4

#: Ways to read that give one record at a time, and those that give a batch.
RECORD_READS = ("loop", "get", "one get")
BATCH_READS = ("batches", "one batch", "copy of a batch", "fan-out")
#: The program ends its own work, at the same point in every run.
STOPS = ("break before", "break after", "commit and break", "close in the loop")
#: The work on a record fails. With the first three, ``catch`` says where that ends.
CATCHABLE = ("error", "timeout", "TaskGroup.cancel")
FAILURES = (*CATCHABLE, "task.cancel", "Ctrl-C", "supervisor", "abort", "retry", "kill", "refusal")
#: Somebody closes while a record is in work.
CLOSES = ("signal closes", "other closes", "gather closes")

#: A value that is listed twice is drawn twice as often.
CHOICES = {
    "client": ("asyncio", "asyncio", "blocking", "blocking", "blocking in asyncio"),
    "reading": ("loop", "batches", *RECORD_READS, *BATCH_READS),
    "read_through": (*[None] * 5, "wait_for", "task", "gather", "to_thread", "pool"),
    "work_through": (None, None, None, "task", "gather", "TaskGroup", "thread", "pool"),
    "close_through": (
        *("with", "with", "with", "with", "finally", "finally"),
        *("wait_for", "task", "gather", "shield", "to_thread", "thread", "pool", "atexit"),
    ),
    "closed": ("consumer", "consumer", "client"),
    "interruption": (None, None, *STOPS, *CATCHABLE, *FAILURES, *CLOSES, "kill", "refusal"),
    "catch": ("inside", "inside", "outside", None),
    "fails_after_close": (False, True),
    "due": (1, 2, 3, 4, 5, 7),
    "commits": ("default", "default", "frequent", "frequent", "each record", "each read"),
    "results": (None, None, "put", "put", "slow put", "send", "transaction"),
    "producer": ("outside", "inside", "left to the client", "never closed"),
    "is_eager": (False, False, True),
    "partitions": (1, 2),
    "members": (1, 1, 1, 1, 2),
}
#: The ways in which each client can make a call. ``None`` is a plain call.
_PLAIN = (None, "with", "finally")
_DETOURS = {
    "asyncio": (*_PLAIN, "wait_for", "task", "gather", "shield", "TaskGroup"),
    "blocking": (*_PLAIN, "thread", "pool", "atexit"),
    "blocking in asyncio": (*_PLAIN, "to_thread", "task", "gather", "TaskGroup"),
}


@dataclass(frozen=True)
class Shape:
    """One value of each of the ``CHOICES``."""

    client: str = "asyncio"
    reading: str = "loop"
    #: How the worker makes each read, how ``main()`` runs the worker, and how it closes.
    read_through: str | None = None
    work_through: str | None = None
    close_through: str = "with"
    closed: str = "consumer"
    interruption: str | None = None
    #: Whether a failure is caught inside the block that closes the consumer, or outside.
    catch: str | None = None
    fails_after_close: bool = False
    #: The interruption hits this record of a run, counted from 1.
    due: int = 3
    #: With transactions, ``each record`` and ``each read`` say how much one transaction has.
    commits: str = "default"
    results: str | None = None
    #: Where the producer's block is, in relation to the consumer's.
    producer: str = "outside"
    is_eager: bool = False
    partitions: int = 1
    members: int = 1

    def __str__(self) -> str:
        values = ((field, getattr(self, field.name)) for field in fields(self))
        return ", ".join(f"{f.name}={value!r}" for f, value in values if value != f.default)

    @property
    def has_event_loop(self) -> bool:
        return self.client != "blocking"

    @property
    def is_automatic(self) -> bool:
        return self.commits in ("default", "frequent")

    @property
    def has_transactions(self) -> bool:
        return self.results == "transaction"

    @property
    def read_size(self) -> int:
        return BATCH_SIZE if self.reading in BATCH_READS else 1


def can_be_written(shape: Shape) -> bool:
    """Do these choices fit together in one program?"""
    return (
        _has_possible_calls(shape)
        and _has_possible_interruption(shape)
        and _has_possible_commits(shape)
    )


def _has_possible_calls(shape: Shape) -> bool:
    detours = {shape.read_through, shape.work_through, shape.close_through}
    if not detours.issubset(_DETOURS[shape.client]):
        return False
    if shape.client == "blocking in asyncio":  # it can await the client only through a thread
        return shape.read_through == "to_thread" and shape.reading != "loop" and (
            shape.close_through in (*_PLAIN, "to_thread")
        )  # fmt: skip
    return shape.reading != "loop" or shape.read_through is None


def _has_possible_interruption(shape: Shape) -> bool:
    if shape.reading in ("one get", "one batch") and shape.due > shape.read_size:
        return shape.interruption is None
    match shape.interruption:
        case "timeout" | "TaskGroup.cancel":
            return shape.has_event_loop and shape.catch is not None
        case "task.cancel":
            return shape.has_event_loop and shape.work_through in (None, "task")
        case "gather closes":
            return shape.client == "asyncio"
        case "Ctrl-C" | "signal closes":  # only the main thread handles signals
            return shape.has_event_loop or (not shape.work_through and shape.reading != "fan-out")
        case "refusal":
            return shape.results is not None
        case "abort" | "retry":
            return shape.has_transactions
        case "commit and break":
            return shape.reading != "fan-out" and not shape.has_transactions
        case "break before" | "break after" | "close in the loop":
            return shape.reading != "fan-out"
    return True


def _has_possible_commits(shape: Shape) -> bool:
    if shape.members > shape.partitions:  # a member without a partition never reaches the end
        return False
    if shape.producer == "never closed" and shape.client == "asyncio":
        return False
    if shape.reading == "fan-out":
        return shape.commits != "each record" and not shape.has_transactions
    return not (shape.has_transactions and shape.is_automatic)


def find_limit(shape: Shape) -> str | None:
    """Name the limit of docs/client-reference.md by which this program may lose a record."""
    is_plain_read = shape.read_through in (None, "wait_for")
    is_get = shape.reading in ("get", "one get")
    is_copy = shape.reading == "copy of a batch"
    # A fan-out and a copy complete the loop over the batch before the work begins.
    is_in_no_loop = (is_get and is_plain_read) or is_copy or shape.reading == "fan-out"

    ends_inside = shape.interruption in CATCHABLE and shape.catch == "inside"
    if ends_inside and is_in_no_loop and shape.work_through is None and shape.is_automatic:
        return "a failure ends inside the block, and the work is in no loop"

    # The client sees a failure only if it ends a task or a pool job that holds the records.
    is_failure_hidden = shape.work_through in (None, "thread") or (is_get and not is_plain_read)
    if shape.interruption == "supervisor" and is_failure_hidden and not shape.has_transactions:
        return "the program catches an error and reads on"

    drops_record = is_get and shape.interruption == "break before" and shape.is_automatic
    if drops_record or (is_copy and shape.interruption in STOPS):
        return "the program drops what a read has returned"

    if is_copy and shape.commits == "each record":
        return "a transaction or a commit for each record, in a loop over a copy of the batch"
    return None


def _reset_unused_choices(shape: Shape) -> Shape:
    """Give them their defaults, so that the description of a program does not list them."""
    is_used = {
        "catch": shape.interruption in CATCHABLE,
        "fails_after_close": shape.interruption in CLOSES,
        "due": shape.interruption is not None,
        "producer": shape.results not in (None, "transaction"),
        "is_eager": shape.has_event_loop,
    }
    return replace(shape, **{name: getattr(Shape, name) for name in is_used if not is_used[name]})


def draw_shape(seed: int, *, is_limit: bool = False) -> Shape:
    """Draw a program outside the limits, or with ``is_limit`` one that meets a limit."""
    rng = Random(seed)
    # These are drawn once, so that a value which fits few others does not become rare.
    first = {name: rng.choice(CHOICES[name]) for name in ("client", "interruption", "reading")}
    while True:
        for _ in range(2000):
            shape = Shape(**{name: rng.choice(values) for name, values in CHOICES.items()} | first)
            if can_be_written(shape) and (find_limit(shape) is not None) == is_limit:
                return _reset_unused_choices(shape)
        first = {name: rng.choice(CHOICES[name]) for name in first}
