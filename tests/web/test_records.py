"""An application's own endpoints can return effectlog's records."""

from __future__ import annotations

from pathlib import Path

import httpx
from fastapi import FastAPI

from effectlog import EffectLog, RunRecord, RunSummary, durable_task, effect


@effect(key="greet")
async def greet() -> str:
    return "hello"


@durable_task
async def greets() -> str:
    return await greet()


async def test_fastapi_serves_records_and_their_schema(tmp_path: Path) -> None:
    app, log = FastAPI(), EffectLog(tmp_path / "runs.db")

    @app.get("/runs")
    async def runs() -> list[RunSummary]:
        return await log.list_runs()

    @app.get("/runs/{run_id}")
    async def run(run_id: str) -> RunRecord:
        return await (await log.get_run(run_id)).record()

    async with log, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        await log.run(greets)
        (listed,) = (await client.get("/runs")).json()
        record = (await client.get(f"/runs/{listed['id']}")).json()
        schemas = (await client.get("/openapi.json")).json()["components"]["schemas"]
    assert listed["state"] == "succeeded"
    assert [(one["key"], one["result"]) for one in record["effects"]] == [("greet", "hello")]
    assert schemas["RunSummary"]["properties"]["created_at"]["format"] == "date-time"
