"""The converted copy of an older database has keys and payloads, so no reader leaves it behind."""

import os
import subprocess
import sys

import pytest
from support.stored_databases import stored_database

FORKED_WORKER = """
import multiprocessing
worker = multiprocessing.get_context("fork").Process(target=read)
worker.start()
worker.join()
"""
# Uvicorn ends the lifespan, and then dies of the signal without running ``atexit``.
STOPPED_DATASETTE = """
import asyncio
from datasette.app import Datasette
messages = asyncio.Queue()
messages.put_nowait({"type": "lifespan.shutdown"})
read()
asyncio.run(Datasette().app()({"type": "lifespan"}, messages.get, messages.put))
os._exit(0)
"""
READ = """
import os, sys, inspect_db
def read():
    global left_open
    left_open = inspect_db.open(sys.argv[1])
    print(len(os.listdir(os.environ["TMPDIR"])), flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [FORKED_WORKER, STOPPED_DATASETTE], ids=["worker", "datasette"])
def test_the_copy_is_removed_without_atexit(program, tmp_path):
    command = [sys.executable, "-c", READ + program, stored_database(9, "damaged-older-offsets")]
    copies_while_reading = subprocess.check_output(
        command, env=os.environ | {"TMPDIR": str(tmp_path)}
    )
    assert (copies_while_reading, os.listdir(tmp_path)) == (b"1\n", [])
