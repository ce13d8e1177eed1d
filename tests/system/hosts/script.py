"""The shop as a script, which takes orders from stdin. The argument says how it ends."""

import sys

if sys.argv[2:] == ["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import atexit
import select
import signal
import threading
import time

from shop import AsyncShop, Shop


def take_orders(shop):
    for number in sys.stdin.readline().split():
        shop.order(number)
    print("taken", flush=True)


def until_closed_input():
    select.select([sys.stdin], [], [])


def from_atexit():
    shop = Shop()
    atexit.register(shop.close)
    take_orders(shop)
    until_closed_input()


def from_handler():
    shop = Shop()

    def stop(*_):
        shop.close()
        sys.exit(0)

    if sys.argv[2:]:
        import gevent

        gevent.signal_handler(signal.SIGTERM, stop)
    else:
        signal.signal(signal.SIGTERM, stop)
    take_orders(shop)
    for _ in range(6000):  # Python would miss a signal that arrives just before one long wait
        time.sleep(0.1)


def from_thread():
    def work():
        threading.main_thread().join()
        shop = Shop()
        take_orders(shop)
        until_closed_input()
        shop.close()

    threading.Thread(target=work).start()


def from_thread_with_asyncio():
    async def main():
        shop = AsyncShop()
        for number in sys.stdin.readline().split():
            await shop.order(number)
        print("taken", flush=True)
        closed = asyncio.Event()
        asyncio.get_running_loop().add_reader(0, closed.set)
        await closed.wait()
        asyncio.get_running_loop().remove_reader(0)
        await shop.close()

    def work():
        threading.main_thread().join()
        asyncio.run(main())

    threading.Thread(target=work).start()


globals()[f"from_{sys.argv[1]}"]()
