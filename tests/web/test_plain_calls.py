"""An application's own handlers still answer the errors of a function that has got ``key=``."""

from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI, Request, Response
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.routing import Route

from effectlog import EffectLog, Retry, durable_task
from effectlog.web import answer_errors


@durable_task(key="{kind}", retry=Retry(max_attempts=1))
async def fail(kind: str) -> Response:
    raise {"http": HTTPException(402), "own": KeyError(), "final": IndexError(), "bug": OSError()}[kind]


async def view(request: Request) -> Response:
    return await fail(request.path_params["kind"])


@pytest.mark.parametrize("framework", [FastAPI, Starlette])
async def test_a_handler_of_the_tasks_class_answers_in_place_of_the_500(
    tmp_path: Path, framework: type[Starlette]
) -> None:
    app = framework(routes=[Route("/{kind}", view)])
    app.add_exception_handler(LookupError, lambda _request, _error: Response(status_code=404))
    answer_errors(app, final={IndexError: 451})
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
    async with EffectLog(tmp_path / "runs.db"), client:
        for _ in range(2):
            answers = [await client.get(f"/{kind}") for kind in ("http", "own", "final", "bug")]
            assert [answer.status_code for answer in answers] == [402, 404, 451, 500]
