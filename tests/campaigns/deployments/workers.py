"""Turn the two workers of ``docs/client.md`` into programs that keep a ledger."""

import re
from pathlib import Path
from typing import NamedTuple

from support.manual_examples import find_example

#: The workers of a group take turns. The last kind commits each batch itself.
KINDS = ("pipeline", "worker", "pipeline-manual")
#: Replaces the handlers. Each uses 1 ms of CPU, and notes when it has worked on which record.
_HANDLERS = """
import os, sys, time
_ledger = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def handle(bill):
    began, end = time.monotonic(), time.thread_time() + 0.001
    while time.thread_time() < end:
        pass
    fields = began, time.monotonic(), bill.partition, bill.offset, int(bill.key), int(bill.value)
    os.write(_ledger, (" ".join(map(str, fields)) + "\\n").encode())
    return bill.value


remind = handle
"""


class Work(NamedTuple):
    """One line of a ledger. ``number`` counts the records in the order in which they were sent."""

    began: float
    ended: float
    partition: int
    offset: int
    key: int
    number: int
    worker: str


def write_program(address: str, kind: str, *, is_blocking: bool, push: bool) -> str:
    """Return a worker of the group ``mail``, whose argument is the path of its ledger."""
    word = "def handle(" if kind == "worker" else "def remind("
    program = find_example("client.md", word, address).replace('group="remind"', 'group="mail"')
    if kind == "pipeline-manual":
        program = program.replace('group="mail"', 'group="mail", commit=None')
        commit = "await producer.flush(); await bills.commit()"
        program, count = re.subn(r"print\(.*", commit, program)
        assert count == 1, "the guide's pipeline no longer prints once, after each batch"
    program = program.replace("asyncio.run(main())", f"{_HANDLERS}\nasyncio.run(main())")
    if push:
        program = program.replace('group="mail"', 'group="mail", push=True')
    if is_blocking:
        imports = "from cursus.client.sync import Client, Consumer, Producer"
        program = program.replace("asyncio.run(main())", f"{imports}\nmain()")
        program = program.replace("async ", "").replace("await ", "")
    return program


def read_ledgers(directory: Path) -> list[Work]:
    """Return the work of all workers, in the order in which it began."""
    return sorted(
        Work(float(began), float(ended), *map(int, numbers), path.stem)
        for path in directory.glob("*.ledger")
        for line in path.read_text().splitlines(keepends=True)
        if line.endswith("\n")
        for began, ended, *numbers in [line.split()]
    )
