"""The shop under Uvicorn."""

import asyncio
from contextlib import asynccontextmanager

from shop import AsyncShop
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route


@asynccontextmanager
async def lifespan(_app):
    assert type(asyncio.get_running_loop()).__module__ == "uvloop"
    shop = AsyncShop()
    yield {"shop": shop}
    await shop.close()


async def order(request):
    await request.state.shop.order(request.path_params["number"])
    return PlainTextResponse("")


app = Starlette(routes=[Route("/{number}", order)], lifespan=lifespan)
