"""One application runs in each host, is stopped as that host stops it, and has lost nothing."""

import os
import signal
import socket
import subprocess
import sys
import textwrap
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import uvloop
from support.broker_process import BrokerProcess

from cursus.broker.runtime import Runtime
from cursus.client import sync
from cursus.formats.record import Record

HOSTS = Path(__file__).with_name("hosts")
NUMBERS = [str(number) for number in range(12)]
PATIENCE = 60


class Shop:
    """The topics of ``hosts/shop.py``, and the comparison with the orders that it has taken."""

    def __init__(self, broker: BrokerProcess, folder: Path) -> None:
        self.broker = broker
        self.mail = folder / "mail"
        self.mail.touch()
        self.environment = {
            **os.environ,
            "PYTHONPATH": str(HOSTS),
            "HOME": str(folder),
            "SHOP_BROKER": f"localhost:{broker.port}",
            "SHOP_CA": broker.transport.certificate or "",
            "SHOP_MAIL": str(self.mail),
        }
        with self.client() as client:
            client.create_topic("orders", partitions=2)
            client.create_topic("invoices", partitions=1)
            client.create_topic("accounts", partitions=2, event_sourcing=True)

    def client(self) -> sync.Client:
        return sync.Client(self.broker.address, tls=self.broker.tls)

    def stored(self, topic: str) -> list[str]:
        with self.client() as client, sync.Consumer(client, topic, until="end") as records:
            return sorted((record.value.decode() for record in records), key=int)

    def wait_for_mail(self) -> None:
        deadline = time.monotonic() + PATIENCE
        while len(set(self.mail.read_text().split())) < len(NUMBERS):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        assert self.stored("orders") == [], "the orders must wait for the end of the host"

    def check(self, rebalanced: bool = False) -> None:
        for topic in ("orders", "invoices", "accounts"):
            assert self.stored(topic) == NUMBERS, topic
        mailed = self.mail.read_text().split()
        assert sorted(set(mailed) if rebalanced else mailed, key=int) == NUMBERS
        with (
            self.client() as client,
            sync.Consumer(client, "invoices", group="mail", until="end") as rest,
        ):
            again = list(rest)
            assert rest.held_by_others == ()
            # A member that has lost its partition cannot commit, and the next may end too soon.
            assert rebalanced or again == []

    @contextmanager
    def running(self, *words: str, **options):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(
            [sys.executable, *words],
            env=self.environment,
            text=True,
            start_new_session=True,
            **pipes,
            **options,
        ) as host:
            try:
                yield host
            finally:
                if host.poll() is None:
                    os.killpg(host.pid, signal.SIGKILL)

    def serve(self, *words: str) -> str:
        """Order from a web server, which gets its socket as ``FD``. Returns its log."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            words = tuple(word.replace("FD", str(listener.fileno())) for word in words)
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with self.running(*words, pass_fds=[listener.fileno()]) as host:
                with ThreadPoolExecutor(4) as pool:
                    for answer in pool.map(lambda n: opener.open(url + n, None, PATIENCE), NUMBERS):
                        answer.close()
                self.wait_for_mail()
                host.terminate()
                return host.communicate(timeout=PATIENCE)[1]


@pytest.fixture
def shop(served, tmp_path):
    return Shop(served, tmp_path)


def test_uvicorn_with_uvloop(shop):
    log = shop.serve("-m", "uvicorn", "asgi:app", "--fd=FD", "--loop=uvloop", "--log-level=warning")
    assert log == ""
    shop.check()


@pytest.mark.full_size
@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn(shop, worker):
    options = ["--threads=4"] if worker == "gthread" else []
    options += [f"--worker-class={worker}", "--workers=2", "--log-level=warning"]
    log = shop.serve("-m", "gunicorn", "wsgi:app", "--bind=fd://FD", *options)
    assert "Traceback" not in log, log
    shop.check(rebalanced=True)


@pytest.mark.sample(every=4)
@pytest.mark.parametrize(
    "end", ["atexit", "handler", "thread", "thread_with_asyncio", "atexit gevent", "handler gevent"]
)
def test_a_script_stores_its_last_records(shop, end):
    with shop.running(str(HOSTS / "script.py"), *end.split()) as script:
        print(*NUMBERS, file=script.stdin, flush=True)
        assert script.stdout.readline() == "taken\n", script.stderr.read()
        shop.wait_for_mail()
        if end.startswith("handler"):
            script.terminate()
        assert script.communicate(timeout=PATIENCE) == ("", "")
    assert script.returncode == 0
    shop.check()


@pytest.mark.full_size
@pytest.mark.parametrize(("kind", "wait"), [("Shop", ""), ("AsyncShop", "await ")])
def test_jupyter(shop, tmp_path, kind, wait):
    from jupyter_client import KernelManager

    manager = KernelManager(transport="ipc", ip=str(tmp_path / "k"))
    manager.connection_file = str(tmp_path / "kernel.json")
    manager.start_kernel(env=shop.environment)
    notebook = manager.client()
    notebook.start_channels()

    def cell(code):
        return notebook.execute_interactive(code, timeout=PATIENCE)["content"]["status"]

    try:
        notebook.wait_for_ready(PATIENCE)
        assert cell(f"from shop import *; shop = {kind}()") == "ok"
        for number in NUMBERS[:6]:
            assert cell(f"{wait}shop.order({number!r})") == "ok"
        # The stop button, in a cell that waits for a record that never comes.
        module = "aio" if wait else "sync"
        assert cell(f"idle = {module}.Consumer(shop.client, 'orders')") == "ok"
        notebook.execute(f"print(flush=True); {wait}idle.get()")
        while notebook.get_iopub_msg(timeout=PATIENCE)["msg_type"] != "stream":
            pass
        time.sleep(0.2)
        manager.interrupt_kernel()
        assert notebook.get_shell_msg(timeout=PATIENCE)["content"]["status"] == "error"
        time.sleep(0.2)  # the kernel skips the cells that follow an error at once
        for number in NUMBERS[6:]:
            assert cell(f"{wait}shop.order({number!r})") == "ok"
        shop.wait_for_mail()
        last = "await shop.close()" if wait else "import atexit; atexit.register(shop.close)"
        assert cell(last) == "ok"
    finally:
        notebook.stop_channels()
        manager.shutdown_wait_time = PATIENCE
        manager.shutdown_kernel()
    shop.check()


def printed_by(program: str, broker: BrokerProcess) -> str:
    program = textwrap.dedent(program).replace("ADDRESS", repr(f"localhost:{broker.port}"))
    ended = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.parametrize("transport", ["tcp"], indirect=True)
def test_under_gevent_nothing_hangs(served):
    program = """
        from gevent import monkey
        monkey.patch_all()
        import asyncio, os, signal, time
        from cursus.client import InvalidRequest, sync

        def handler(*_):
            try:
                first.topics()
            except InvalidRequest as error:
                print("gevent.signal_handler" in str(error))

        with sync.Client(ADDRESS) as first, sync.Client(ADDRESS) as second:
            print(asyncio.run(asyncio.sleep(0.01, "own loop")))
            signal.signal(signal.SIGALRM, handler)
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            time.sleep(0.5)
            try:  # Ctrl-C arrives while the client's greenlet runs
                first.portal.loop.call_soon_threadsafe(signal.raise_signal, signal.SIGINT)
                time.sleep(60)
            except KeyboardInterrupt:
                print(first.topics() == second.topics())
    """
    assert printed_by(program, served) == "own loop\nTrue\nTrue\n"


@pytest.mark.parametrize("transport", ["tcp"], indirect=True)
def test_a_handler_can_wait_although_it_has_interrupted_the_logging(served):
    program = """
        import logging, signal
        from cursus.client import sync

        class Interrupted(logging.Handler):
            def emit(self, record):
                if record.name == "root":
                    signal.raise_signal(signal.SIGTERM)
                print(record.name)

        async def warn():
            logging.getLogger("cursus.client").warning("the connection was lost")

        logging.root.addHandler(Interrupted())
        with sync.Client(ADDRESS) as client:
            signal.signal(signal.SIGTERM, lambda *_: client.portal.call(warn()))
            logging.warning("working")
    """
    assert printed_by(program, served) == "root\ncursus.client\n"


def test_the_engine_runs_on_uvloop(tmp_path):
    async def publish(count):
        runtime = await Runtime.start(str(tmp_path / "logs"))
        try:
            await runtime.storage.lifecycle.create_topic("parcels", {"partitions": 1})
            sent = [
                runtime.storage.publish("parcels", 0, [Record(payload=b"x")]) for _ in range(count)
            ]
            for item in sent:
                await item.durable()
            return [item.offsets for item in sent]
        finally:
            await runtime.close()

    assert uvloop.run(publish(2)) == [range(1), range(1, 2)]
    assert uvloop.run(publish(1)) == [range(2, 3)]
