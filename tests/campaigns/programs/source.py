"""Write the source of a program from its shape.

Each function returns a part of the text, as an asyncio program has it. ``AWAIT`` and ``ASYNC`` mark
the calls of the client, which lose these keywords if the client blocks. A program has this form::

    async def main():
        async def handle(record): ...   # the work on one record, and what interrupts it
        async def work(): ...           # the reads, and the commits
        ...                             # opens the client, runs work(), and closes
"""

import re
from textwrap import indent

from campaigns.programs.shapes import BATCH_SIZE, CLOSES, STOPS, Shape

_IMPORTS = """\
import asyncio, atexit, os, signal, threading, time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
import application as app
from cursus.client import ClientClosed, CommitFenced, TransactionAborted"""
_COMMIT_OPTIONS = {"default": "", "frequent": ", commit=0.002"}


def write_program(shape: Shape, address: str, name: str) -> str:
    """The program reads ``NAME-in`` as the group ``NAME``, and stores results in ``NAME-out``."""
    module = "cursus.client" if shape.client == "asyncio" else "cursus.client.sync"
    eager = "asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)"
    text = _join(
        _IMPORTS,
        f"from {module} import Client, Consumer, Producer",
        f'ADDRESS, GROUP, INPUT, OUTPUT = "{address}", "{name}", "{name}-in", "{name}-out"',
        "pool = ThreadPoolExecutor()" if not shape.has_event_loop else None,
        _nest(
            "async def main():",
            _write_handler(shape),
            _nest("async def work():", _write_reads(shape)),
            eager if shape.is_eager and shape.has_event_loop else None,
            _write_client_block(shape),
        ),
        "asyncio.run(main())" if shape.has_event_loop else "main()",
    )
    if shape.client == "asyncio":
        return text.replace("AWAIT ", "await ").replace("ASYNC ", "async ")
    text = re.sub("AWAIT |ASYNC ", "", text)
    if shape.has_event_loop:
        return text
    return re.sub("await |async ", "", text).replace("asyncio.sleep", "time.sleep")


def _join(*parts: str | None) -> str:
    return "\n".join(part for part in parts if part)


def _nest(head: str, *body: str | None) -> str:
    return _join(head, indent(_join(*body), "    "))


def _write_call(detour: str | None, function: str, arguments: str = "") -> str:
    """Call a function directly, or through another task or thread."""
    call, job = f"{function}({arguments})", ", ".join(filter(None, [function, arguments]))
    return {
        None: f"AWAIT {call}",
        "finally": f"AWAIT {call}",
        "wait_for": f"await asyncio.wait_for({call}, 60)",
        "task": f"await asyncio.create_task({call})",
        "gather": f"(await asyncio.gather({call}, asyncio.sleep(0)))[0]",
        "shield": f"await asyncio.shield({call})",
        "TaskGroup": _nest(
            "async with asyncio.TaskGroup() as tasks:", f"tasks.create_task({call})"
        ),
        "to_thread": f"await asyncio.to_thread({job})",
        "pool": f"pool.submit({job}).result()",
        "thread": f"thread = threading.Thread(target={function})\nthread.start()\nthread.join()",
    }[detour]


# -- the work on one record ----------------------------------------------------------------


def _write_handler(shape: Shape) -> str:
    accident = _write_accident(shape)
    # With two members, a run must last long enough for a handover.
    seconds = 0.02 if shape.members > 1 else 0.002
    topic = (
        '"misspelt" if app.is_due() else OUTPUT' if shape.interruption == "refusal" else "OUTPUT"
    )
    method = "send" if shape.results == "send" else "put"
    return _nest(
        f"async def handle({_write_handler_arguments(shape)}):",
        f"await asyncio.sleep({seconds})",
        accident and _nest("if app.is_due():", accident),
        shape.results and f"AWAIT {_name_writer(shape)}.{method}({topic}, record.value)",
        "app.finish(record)",
    )


def _name_writer(shape: Shape) -> str:
    return "transaction" if shape.has_transactions else "producer"


def _write_handler_arguments(shape: Shape) -> str:
    return "record, transaction" if shape.has_transactions else "record"


def _write_accident(shape: Shape) -> str | None:
    """Each accident comes from the handler, so that it hits the same record in every replay."""
    wait = "await asyncio.sleep(60)"
    match shape.interruption:
        case "error" | "supervisor" | "abort" | "retry":
            return "raise app.WorkError"
        case "timeout":
            return _join("scope.reschedule(0)", wait)
        case "TaskGroup.cancel" | "task.cancel":
            return _join("scope.cancel()", wait)
        case "Ctrl-C":
            return _join("signal.raise_signal(signal.SIGINT)", wait)
        case "kill":
            return _join("await asyncio.sleep(0.02)", "os.kill(os.getpid(), signal.SIGKILL)")
        case interruption if interruption in CLOSES:
            return _write_close_during_work(shape)
    return None


def _write_close_during_work(shape: Shape) -> str:
    close = f"{shape.closed}.close"
    rest = _join("await asyncio.sleep(0.05)", "raise app.WorkError" * shape.fails_after_close)
    if shape.interruption == "gather closes":
        return _join(_nest("async def go_on():", rest), f"await asyncio.gather(go_on(), {close}())")
    if shape.interruption == "other closes" and shape.client == "asyncio":
        return _join(f"closing = asyncio.create_task({close}())", rest)
    if shape.interruption == "other closes":
        return _join(f"threading.Thread(target={close}).start()", rest)
    if shape.client == "asyncio":
        loop = "asyncio.get_running_loop()"
        handler = (
            f"{loop}.add_signal_handler(signal.SIGTERM, lambda: asyncio.create_task({close}()))"
        )
    else:
        handler = f"signal.signal(signal.SIGTERM, lambda *_: {close}())"
    return _join(handler, "signal.raise_signal(signal.SIGTERM)", rest)


# -- the reads and the commits -------------------------------------------------------------


def _write_reads(shape: Shape) -> str:
    if shape.reading == "loop":
        return _nest("ASYNC for record in consumer:", _write_step(shape, is_whole_read=True))
    if shape.reading in ("get", "one get"):
        read = _join(
            _nest("try:", f"record = {_write_call(shape.read_through, 'consumer.get')}"),
            _nest("except ClientClosed:", "return"),
            _write_step(shape, is_whole_read=True),
        )
        return _nest("while True:", read) if shape.reading == "get" else read
    read = _write_call(shape.read_through, "consumer.get_many", f"max_records={BATCH_SIZE}")
    keyword = "if" if shape.reading == "one batch" else "while"
    work = _write_batch_work(shape)
    if shape.commits == "each read":
        work = _add_commit(shape, work)
    return _nest(f"{keyword} batch := {read}:", work)


def _write_batch_work(shape: Shape) -> str:
    if shape.reading != "fan-out":
        records = "list(batch)" if shape.reading == "copy of a batch" else "batch"
        return _nest(f"for record in {records}:", _write_step(shape, is_whole_read=False))
    if not shape.has_event_loop:
        return "list(pool.map(handle, batch))"
    start_tasks = _nest("for record in batch:", "handlers.create_task(handle(record))")
    return _nest("async with asyncio.TaskGroup() as handlers:", start_tasks)


def _write_step(shape: Shape, *, is_whole_read: bool) -> str:
    """Handle one record. ``return`` stands for a ``break`` out of all loops."""
    step = f"await handle({_write_handler_arguments(shape)})"
    if shape.commits == "each record" or (shape.commits == "each read" and is_whole_read):
        step = _add_commit(shape, step)
    if shape.interruption not in STOPS:
        return step
    leave = "break" if shape.reading in ("loop", "get") else "return"
    if shape.interruption == "break before":
        return _join(_nest("if app.is_due():", leave), step)
    last_call = {
        "break after": None,
        "commit and break": _write_commit(shape),
        "close in the loop": "AWAIT consumer.close()",
    }[shape.interruption]
    return _join(step, _nest("if app.is_due():", last_call, leave))


def _write_commit(shape: Shape) -> str:
    commit = "AWAIT consumer.commit()"
    return _nest("with suppress(CommitFenced):", commit) if shape.members > 1 else commit


def _add_commit(shape: Shape, work: str) -> str:
    if not shape.has_transactions:
        return _join(work, _write_commit(shape))
    begin = "client.transaction(GROUP + app.get_member(), consumer=consumer)"
    transaction = _nest(f"ASYNC with {begin} as transaction:", work)
    if shape.interruption == "retry":
        attempt = _nest("with suppress(app.WorkError):", transaction, "break")
        transaction = _nest("for attempt in range(2):", attempt)
    if shape.interruption == "abort":
        transaction = _nest("with suppress(app.WorkError):", transaction)
    if shape.members > 1:
        transaction = _nest("with app.note_and_suppress(TransactionAborted):", transaction)
    return transaction


# -- the blocks of main(), from the outside in ---------------------------------------------


def _write_client_block(shape: Shape) -> str:
    outer_producers = ("outside", "left to the client", "never closed")
    body = _write_consumer_block(shape)
    if shape.closed == "client":  # the consumer has no block of its own
        body = _add_producer(shape, outer_producers, body)
        return _add_catch(shape, "outside", _add_close(shape, "client", "Client(ADDRESS)", body))
    body = _add_producer(shape, outer_producers, _add_catch(shape, "outside", body))
    if shape.close_through == "atexit":
        return _join("client = Client(ADDRESS)", body)
    return _nest("ASYNC with Client(ADDRESS) as client:", body)


def _write_consumer_block(shape: Shape) -> str:
    options = _COMMIT_OPTIONS.get(shape.commits, ", commit=None")
    create = f'Consumer(client, INPUT, group=GROUP, until="end", heartbeat=0.05{options})'
    body = _add_producer(shape, ("inside",), _add_catch(shape, "inside", _write_start(shape)))
    if shape.closed == "client":
        return _join(f"consumer = {create}", "AWAIT consumer.start()", body)
    return _add_close(shape, "consumer", create, body)


def _write_start(shape: Shape) -> str:
    if shape.interruption == "task.cancel" and shape.work_through == "task":
        return "scope = asyncio.create_task(work())\nawait asyncio.wait([scope])"
    start = _write_call(shape.work_through, "work").replace("AWAIT", "await")
    if shape.interruption == "task.cancel":
        return _join("scope = asyncio.current_task()", start)
    if shape.interruption == "supervisor":
        return _nest("for attempt in range(2):", _nest("with suppress(app.WorkError):", start))
    return start


def _add_close(shape: Shape, name: str, create: str, body: str) -> str:
    if shape.close_through == "with":
        return _nest(f"ASYNC with {create} as {name}:", body)
    opening = _join(f"{name} = {create}", "AWAIT consumer.start()" if name == "consumer" else None)
    if shape.close_through == "atexit":
        return _join(opening, f"atexit.register({name}.close)", body)
    close = _write_call(shape.close_through, f"{name}.close")
    return _join(opening, _nest("try:", body), _nest("finally:", close))


def _add_catch(shape: Shape, place: str, body: str) -> str:
    if shape.catch != place:
        return body
    match shape.interruption:
        case "error":
            return _nest("with suppress(app.WorkError):", body)
        case "timeout":
            limited = _nest("async with asyncio.timeout(None) as scope:", body)
            return _nest("with suppress(TimeoutError):", limited)
        case "TaskGroup.cancel":
            return _nest("async with asyncio.TaskGroup() as scope:", body)
    return body


def _add_producer(shape: Shape, places: tuple[str, ...], body: str) -> str:
    if shape.results in (None, "transaction") or shape.producer not in places:
        return body
    client = "Client(ADDRESS)" if shape.producer == "never closed" else "client"
    create = (
        f"Producer({client}, linger=0.2)" if shape.results == "slow put" else f"Producer({client})"
    )
    if shape.producer in ("outside", "inside"):
        return _nest(f"ASYNC with {create} as producer:", body)
    return _join(f"producer = {create}", body)
