"""The guide's mail reaches the approver after a refusal, and its link lets only somebody else approve."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support import ROOT
from support.mail_server import mail_server, reserved_port
from support.manual import read_page
from support.snippets import code_blocks

PAGE = read_page("guides/approvals.md")
WHO = re.search(r"(?ms)^async def who\(.*?(?=^```)", PAGE)[0]
(NOTIFYING,) = (block for block in code_blocks(PAGE, "py") if "on_held=" in block)

PAYOUTS = f"""
from effectlog import durable_task, effect
from effectlog.clients.failures import NOT_SENT
from seller_payouts import mail_finance

@effect(key="payout", in_doubt="hold", not_applied=NOT_SENT, approval="Pay {{cents}} cents to {{payee}}?")
def pay(payee, cents):
    print("paying", payee)

{NOTIFYING}
"""

SHOP = f"""
import asyncio, re, sys
import httpx
from fastapi import FastAPI, Request
from effectlog import EffectLog
from effectlog.ui import asgi
from payouts import pay_out

log, app = EffectLog("shop.db"), FastAPI()

@app.middleware("http")
async def log_in(request, call_next):
    request.state.user = request.headers["user"]
    return await call_next(request)

{WHO}
app.mount("/effectlog", asgi(log, authorize=who))

async def ask():
    run = await log.enqueue(pay_out, 7, "Acme", 250_000, requester="bob")
    while not (told := await log.list_runs(parent_id=run.id)):
        await asyncio.sleep(0.05)
    await (await log.get_run(told[0].id)).result()

async def approve(link):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=link) as client:
        page = await client.get(link, headers={{"user": "ann"}})
        question = "https://shop.example" + re.search(r'href="([^"]+/questions/[^"]+)"', page.text)[1]
        for user in ("bob", "ann"):
            headers = {{"user": user, "Sec-Fetch-Site": "same-origin"}}
            print(user, (await client.post(question, data={{"answer": "approve"}}, headers=headers)).status_code)
    await (await log.get_run(link.rpartition("/")[2])).result()

async def main():
    async with log, log.worker():
        await (approve(sys.argv[1]) if sys.argv[1:] else ask())

asyncio.run(main())
"""


@pytest.mark.slow
def test_finance_gets_one_link_and_only_another_person_can_approve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def shop(*arguments: str) -> str:
        command = [sys.executable, "-u", "shop.py", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=50, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with reserved_port() as port, mail_server(port, first="451 try later") as inboxes:
        (tmp_path / "payouts.py").write_text(PAYOUTS)
        shutil.copy(ROOT / "examples/seller_payouts.py", tmp_path)
        monkeypatch.setenv("SMTP_PORT", str(port))
        monkeypatch.setenv("BANK_URL", "")
        (tmp_path / "shop.py").write_text(SHOP)
        assert shop() == ""
        reason, link = inboxes.mails["finance@example.com"][0].get_content().splitlines()
        assert f"`{reason}`" in PAGE
        assert sorted(shop(link).splitlines()) == ["ann 303", "bob 403", "paying Acme"]
    assert inboxes.counts("finance@example.com") == (2, 1)
