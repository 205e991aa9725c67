"""Takes the screenshots of the documentation: ``python tests/ui/take_screenshots.py``.

A shop whose bank didn't answer for a while: payments in doubt, a payout to approve, seven dead letters.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import uvicorn
from PIL import Image  # matplotlib brings it.
from playwright.async_api import async_playwright

from effectlog import EffectLog, Retry, current_log, durable_task, effect
from effectlog.ui import asgi

IMAGES = Path(__file__).parents[2] / "docs" / "images"
WAIT = Retry(max_attempts=2, delay=0.3)


@effect(name="shop.charge", key="charge:{order}", in_doubt="hold")
async def charge(order: str, cents: int) -> str:
    if order in {"A-1042", "A-1043"}:
        raise TimeoutError("the bank did not answer")
    return f"ch_{order}"


@effect(name="shop.mail", key="mail:{order}", in_doubt="resend")
async def mail(order: str) -> str:
    await asyncio.sleep(0.05)
    return "sent"


@effect(name="shop.pay", key="pay:{iban}", in_doubt="hold", approval="Pay {cents} cents to {iban}?")
async def pay(iban: str, cents: int) -> str:
    return "paid"


@durable_task(name="shop.ship", retry=Retry(max_attempts=1))
async def ship(order: str) -> None:
    raise ConnectionError(f"parcel service: order {order} was refused with 502")


@durable_task(name="shop.fulfil", retry=WAIT)
async def fulfil(order: str, cents: int) -> str:
    await mail(order)
    if order == "A-1042" and "again" not in SEEN:
        SEEN.add("again")
        raise ConnectionResetError("the warehouse closed the connection")
    return await charge(order, cents)


@durable_task(name="shop.refund")
async def refund(iban: str, cents: int) -> str:
    return await pay(iban, cents)


@durable_task(name="shop.nightly_report", every="30 2 * * *", timezone="Europe/Paris")
async def nightly_report(tick: datetime) -> None: ...


@durable_task(name="shop.open_orders")
async def open_orders(orders: list[str]) -> None:
    for order in orders:
        task = fulfil.with_options(idempotency_key=f"order:{order}")
        await current_log().enqueue(task, order, 1999)


SEEN: set[str] = set()


async def play(log: EffectLog) -> str:
    """Fill the log; return the run whose page is shown."""
    await log.enqueue(
        open_orders.with_options(idempotency_key="batch:monday"), ["A-1040", "A-1041", "A-1042", "A-1043"]
    )
    await log.enqueue(
        refund.with_options(idempotency_key="refund:A-0977"), "DE89 3704 0044 0532 0130 00", 24900
    )
    for number in range(7):
        await log.enqueue(ship, f"B-{number}")
    async with log.worker(name="packer-1"):
        while not SEEN:
            await asyncio.sleep(0.02)
    async with log.worker(name="packer-2"):
        while len(await log.list_runs(state="held")) < 3 or len(await log.list_runs(state="failed")) < 7:
            await asyncio.sleep(0.02)
    return (await log.find_run(fulfil, "order:A-1042")).id


async def main() -> None:
    """Play, then look."""
    steady_name = patch(
        "effectlog._tools.operator.words.store_name", return_value="sqlite:////srv/shop/orders.db"
    )
    with TemporaryDirectory() as folder, steady_name:
        async with EffectLog(f"{folder}/shop.db") as log:
            run_id = await play(log)
            config = uvicorn.Config(asgi(log, lambda *_: "ann"), port=0, log_level="error", lifespan="off")
            server = uvicorn.Server(config)
            async with log.worker(name="packer-2"), async_playwright() as playwright:
                serving = asyncio.create_task(server.serve())
                while not server.started:
                    await asyncio.sleep(0.02)
                site = f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
                browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
                page = await browser.new_page(viewport={"width": 1100, "height": 700})
                for name, path in {"needs-you": "/", "run": f"/runs/{run_id}"}.items():
                    await page.goto(site + path)
                    image = IMAGES / f"page-{name}.png"
                    await page.screenshot(path=image, full_page=True)
                    Image.open(image).quantize(200).save(image, optimize=True)
                await browser.close()
                server.should_exit = True
                await serving


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
