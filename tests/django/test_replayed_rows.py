"""A replayed row must be loaded before the body gets it. The check configures Django, so it has a process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import asyncio, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["effectlog.django"], DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
from django.db import connection, models
from effectlog import EffectLog, Retry, current_attempt, durable_task, effect, fact, join

class Order(models.Model):
    id = models.AutoField(primary_key=True)
    cents = models.IntegerField()
    class Meta:
        app_label = "effectlog"

with connection.schema_editor() as editor:
    editor.create_model(Order)
order = Order.objects.create(cents=5)

@effect(key="get")
async def get() -> Order:
    return order

@effect(key="refused", final=ValueError)
async def refused() -> None:
    error = ValueError()
    error.order = order
    raise error

@durable_task
async def child() -> Order:
    return order

@durable_task(retry=Retry(delay=0.0))
async def body() -> list:
    run = await log.enqueue(child.with_options(idempotency_key="one"))
    rows = [await get(), fact("row", lambda: order), await child.once("one"), await run.result(), *await join([run])]
    try:
        await refused()
    except ValueError as error:
        rows.append(error.order)
    if current_attempt().number == 1:
        assert rows[0] is rows[1] is order
        raise RuntimeError("once more")
    return [current_attempt().number, *(vars(row).get("cents") for row in rows)]

async def main() -> None:
    async with log:
        print(await log.run(body))

log = EffectLog("runs.db")
asyncio.run(main())
"""


@pytest.mark.slow
def test_an_async_body_gets_loaded_rows(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.stdout == "[2, 5, 5, 5, 5, 5, 5]\n", done.stderr
