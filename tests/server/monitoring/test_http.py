"""The HTTP servers inside the broker."""

import asyncio
import socket

from cursus.server.monitoring.http import HttpServer
from cursus.server.network import listener


def test_a_client_that_hangs_up_leaves_no_log_line(caplog):
    async def scrape():
        answered = asyncio.Event()

        async def page(_scope, _receive, send):
            await send({"type": "http.response.start", "status": 200})
            client.close()  # with unread data, this resets the connection
            for _ in range(50):
                await send({"type": "http.response.body", "body": b"line\n", "more_body": True})
            await send({"type": "http.response.body"})
            answered.set()

        server = HttpServer(page, listener.bind(0, "127.0.0.1"))
        await server.start()
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await asyncio.wait_for(answered.wait(), 30)
        await server.stop()

    asyncio.run(scrape())
    assert [record.getMessage() for record in caplog.records if record.levelname != "INFO"] == []
