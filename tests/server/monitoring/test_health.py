"""Bodies and states of /live and /ready, by the recorded answers of the reference."""

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any

import httpx
import pytest
from wire.vectors import GOLDEN

from cursus.server.monitoring import health

VECTORS = json.loads((GOLDEN.parent / "broker" / "vectors.json").read_text("utf-8"))


def ask(
    path: str, method: str = "GET", checks: Callable[[], Mapping[str, str]] = dict
) -> httpx.Response:
    async def answer() -> httpx.Response:
        transport = httpx.ASGITransport(health.create_app(checks))
        async with httpx.AsyncClient(transport=transport, base_url="http://broker") as client:
            return await client.request(method, path)

    return asyncio.run(answer())


@pytest.mark.parametrize("case", VECTORS["health_http"]["cases"], ids=lambda case: case["name"])
def test_an_answer_is_byte_for_byte_the_recorded_one(case: dict[str, Any]) -> None:
    checks = case["check_results"] or {}
    if not case["startup_flag_ready"]:
        checks = {"broker": "starting"}
    answer = ask(case["path"], case["method"], lambda: checks)
    assert answer.status_code == case["status"]
    assert answer.headers["content-type"] == case["content_type"]
    assert answer.headers.get("allow") == case.get("allow")
    assert answer.text == case["body"]


@pytest.mark.parametrize("path", ["/", "/health", "/readyz", "/live/", "/metrics"])
def test_other_paths_do_not_exist(path: str) -> None:
    assert ask(path).status_code == 404


def test_head_has_no_body() -> None:
    answer = ask("/live", "HEAD")
    assert (answer.status_code, answer.content) == (200, b"")
