"""Programs that read one record under gevent. The arguments are an address and their names.

Each uses its name as its group.
"""

from gevent import monkey

monkey.patch_all()

import signal  # noqa: E402
import sys  # noqa: E402
from concurrent.futures import ThreadPoolExecutor  # noqa: E402
from contextlib import suppress  # noqa: E402

import gevent  # noqa: E402
from gevent.event import Event  # noqa: E402

from cursus.client import InvalidRequest, sync  # noqa: E402


def in_the_main_greenlet(consumer):
    consumer.get()
    consumer.close()


def in_another_greenlet(consumer):
    gevent.spawn(in_the_main_greenlet, consumer).get()


def the_work_fails(consumer):
    def work():
        with suppress(KeyError):
            try:
                raise KeyError(consumer.get())
            finally:
                consumer.close()

    gevent.spawn(work).get()


def the_reader_has_ended(consumer):
    gevent.spawn(consumer.get).get()
    consumer.close()


def the_reader_is_killed_at_work(consumer):
    received = Event()

    def work():
        consumer.get()
        received.set()
        Event().wait()

    worker = gevent.spawn(work)
    received.wait()
    consumer.close()
    worker.kill()


def the_reader_comes_back(consumer):
    for _ in consumer:
        gevent.spawn(consumer.close).get()


def a_signal_handler_closes(consumer):
    signal.signal(signal.SIGUSR1, lambda *_: consumer.close())
    with suppress(KeyError), consumer:
        consumer.get()
        signal.raise_signal(signal.SIGUSR1)
        raise KeyError


def a_signal_handler_interrupts_a_greenlet(consumer):
    gevent.spawn(a_signal_handler_closes, consumer).get()


def a_job_of_a_pool_loops_over_its_batch(consumer):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: [record.offset for record in consumer.get_many(max_records=1)])
    consumer.close()


def main(address, *names):
    for name in names:
        try:
            with sync.Client(address) as client:
                consumer = sync.Consumer(client, "t", group=name)
                consumer.start()
                globals()[name](consumer)
        except InvalidRequest as error:
            if error.code != "no_progress":
                raise


main(*sys.argv[1:])
