"""The exit flushes unclosed producers, and a program that loses records does not end with 0."""

import signal

import pytest
from support.broker_process import frozen
from support.client_programs import python, read_records
from support.transports import TCP

from cursus.client import sync

pytestmark = pytest.mark.slow

START = """
import atexit, asyncio, gc, os, sys
address, topic = sys.argv[1:3]
{before}
import cursus
from cursus.client import Client, Producer, RecordsLost, sync
"""
PUT = """
producer = sync.Producer(sync.Client(address), linger=20)
for number in range(100):
    producer.put(topic, str(number))
"""
LOST = "a producer ends with 100 records that the broker has not acknowledged; first cause: topic"


@pytest.fixture
def transport():
    return TCP


@pytest.fixture
def outcome(served):
    """Run a program, and return its exit code, the number of stored records, and the process."""

    def run_program(program, topic="t", *words, before=""):
        source = START.format(before=before) + program
        done = python("-c", source, served.address, topic, *words)
        return done.returncode, len(read_records(client)), done

    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        yield run_program


OFFICIAL = """
producer = cursus.Producer(cursus.ProducerConfig(topic, [address], partitions=1, linger_ms=20_000))
for number in range(100):
    producer.send(str(number))
"""


@pytest.mark.parametrize("program", [PUT, OFFICIAL], ids=["cursus.client", "cursus-client"])
def test_a_script_without_a_flush_stores_its_records(outcome, program):
    code, stored, done = outcome(program)
    assert (code, stored, done.stderr) == (0, 100, "")


def test_after_a_loss_the_other_handlers_run_and_open_files_are_flushed(outcome, tmp_path):
    before = "atexit.register(lambda: print('first', file=sys.stderr, flush=True))"
    program = f"""{PUT}
atexit.register(print, "last")
report = open(sys.argv[3], "w")
report.write("still in the buffer")
"""
    code, _, done = outcome(program, "missing", tmp_path / "report", before=before)
    assert (code, done.stdout) == (120, "last\n")
    first, error = done.stderr.splitlines()
    assert (first, error.startswith("cursus: error: "), LOST in error) == ("first", True, True)
    assert (tmp_path / "report").read_text() == "still in the buffer"


@pytest.mark.parametrize(
    ("ending", "topic", "expected"),
    [
        ("sys.exit(3)", "t", (3, 100)),
        ("sys.exit(0)", "missing", (120, 0)),
        ("raise KeyError", "t", (1, 100)),
        ("raise KeyError", "missing", (1, 0)),
        ("raise KeyboardInterrupt", "t", (-signal.SIGINT, 100)),
        ("atexit.register(producer.close)", "missing", (120, 0)),
        ("sys.stderr.close()", "missing", (120, 0)),
        ("import code; code.InteractiveInterpreter().runsource('1 / 0')", "missing", (120, 0)),
    ],
)
def test_every_ending_flushes(outcome, ending, topic, expected):
    assert outcome(PUT + ending, topic)[:2] == expected


@pytest.mark.parametrize(("topic", "expected"), [("t", (0, 100)), ("missing", (120, 0))])
def test_the_records_of_an_earlier_exit_handler_are_flushed_too(outcome, topic, expected):
    before = f"atexit.register(exec, {PUT!r}, globals())"
    assert outcome("", topic, before=before)[:2] == expected


@pytest.mark.parametrize(("is_reported", "code"), [(False, 120), (True, 0)])
def test_an_earlier_loss_fails_the_program_unless_a_flush_has_reported_it(
    outcome, is_reported, code
):
    program = f"""
def work():
    producer = sync.Producer(sync.Client(address))
    producer.put("t", "x", partition=-1)
    producer.put("t", "x")
    producer.send("t", "x")
    if {is_reported}:
        try:
            producer.flush()
        except RecordsLost:
            pass
work()
gc.collect()
"""
    assert outcome(program)[:2] == (code, 2)


@pytest.mark.parametrize("ending", ["", "del producer; gc.collect()"])
def test_an_asyncio_producer_whose_loop_has_ended_fails_the_program(outcome, ending):
    program = f"""
producer = Producer(Client(address), linger=20)
asyncio.run(producer.put(topic, "x"))
{ending}
"""
    code, stored, done = outcome(program)
    assert (code, stored) == (120, 0)
    assert "await flush() before the event loop ends" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(("code", "expected"), [(0, 120), (3, 3)])
def test_an_exit_through_the_block_of_a_producer_does_not_hide_a_loss(outcome, code, expected):
    program = f"""
with sync.Client(address) as client, sync.Producer(client) as producer:
    client.create_topic("gone", 1)
    producer.send("gone", "first")
    client.delete_topic("gone")
    producer.put("gone", "second")
    sys.exit({code})
"""
    assert outcome(program)[0] == expected


def test_a_forked_child_leaves_the_records_to_its_parent(outcome):
    program = f"""{PUT}
if not (child := os.fork()):
    sys.exit()
print(os.waitpid(child, 0)[1])
"""
    code, stored, done = outcome(program)
    assert (code, stored, done.stdout) == (0, 100, "0\n")


WORKER = """
import multiprocessing, sys
from cursus.client import sync

def work(topic):
    sync.Producer(sync.Client(sys.argv[1]), linger=20).put(topic, "x")

if __name__ == "__main__":
    for topic in ("t", "missing"):
        worker = multiprocessing.get_context(sys.argv[2]).Process(target=work, args=(topic,))
        worker.start()
        worker.join()
        print(worker.exitcode)
"""


@pytest.mark.parametrize(
    "method",
    ["fork", *(pytest.param(it, marks=pytest.mark.full_size) for it in ("forkserver", "spawn"))],
)
def test_a_multiprocessing_worker_flushes_or_fails(served, tmp_path, method):
    (program := tmp_path / "workers.py").write_text(WORKER)
    with sync.Client(served.address) as client:
        client.create_topic("t", 1)
        done = python(program, served.address, method)
        assert (done.stdout, len(read_records(client))) == ("0\n120\n", 1), done.stderr


def test_a_broker_that_is_down_delays_the_exit_only_by_the_timeout(served):
    program = START.format(before="") + PUT.replace("linger=20", "timeout=0.2")
    with frozen(served.process.pid):
        done = python("-c", program, served.address, "t")
    assert (done.returncode, "ends with 100 records" in done.stderr) == (120, True)


def test_ctrl_c_ends_the_flush_but_not_the_other_handlers(served):
    program = f"""{PUT.replace("linger=20", "timeout=600")}
signal.signal(signal.SIGALRM, signal.default_int_handler)
atexit.register(signal.setitimer, signal.ITIMER_REAL, 0.2)
"""
    source = START.format(before="import signal; atexit.register(print, 'first')") + program
    with frozen(served.process.pid):
        done = python("-c", source, served.address, "t")
    assert (done.returncode, done.stdout) == (120, "first\n")
    assert "ends with 100 records" in done.stderr
