"""The shop in a worker of Gunicorn."""

import atexit

from shop import Shop

shop = Shop()
atexit.register(shop.close)


def app(environ, start_response):
    shop.order(environ["PATH_INFO"].lstrip("/"))
    start_response("200 OK", [])
    return [b""]
