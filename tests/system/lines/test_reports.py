"""Danger: a line has stopped, and no tool says which run stops it, or each calls the others failing."""

import re
import shlex
from html import unescape

import httpx
import pytest
from support.chats import Chats, in_line, refund
from support.moved_time import HOUR
from support.on_each_store import reached
from support.polling import eventually
from support.terminal import Terminal

from effectlog import durable_task, join
from effectlog.ui import asgi


@pytest.fixture
def terminal(store, tmp_path):
    return Terminal(tmp_path, store).inside


def text_of(done):
    return " ".join(done.out.split())


async def page(log, path):
    transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        return unescape((await client.get(path)).raise_for_status().text)


@pytest.mark.parametrize("inner", [False, True], ids=["held front", "held inner run"])
async def test_each_tool_leads_to_the_decision_that_frees_the_line(log, terminal, inner):
    done = []

    @durable_task(name="pay", key="pay")
    async def pay() -> None:
        await refund()

    @durable_task(name="turn", concurrency_key="chat", ordered=True)
    async def turn(number: int) -> None:
        if number == 0:
            await (pay() if inner else refund())
        done.append(number)

    front, _, last = runs = await log.enqueue_many(turn, [(0,), (1,), (2,)])
    async with log.worker():
        await in_line(last)
        (held,) = await eventually(lambda: log.list_runs(state="held"))
        person = "waits for a person" if inner else "is held, and needs a person"
        shown, doctor = text_of(terminal("show", last.id)), terminal("doctor")
        assert re.search(f"its turn, behind run {front.id}, which .*{person}", shown)
        assert f"effectlog show {held.id}" in shown
        assert doctor.code == 1
        advice = re.search(
            f"2 runs of turn wait in line behind run {front.id}, .*?{person}: '(.*?)'", text_of(doctor)
        )
        assert ("enqueue each order" in doctor.out) == inner
        for path in ("/", f"/runs/{last.id}", "/runs?state=waiting"):
            html = await page(log, path)
            assert (f'/runs/{front.id}"' in html or front.id[-8:] in html, person in html) == (True, True)
        assert "2 runs of turn wait in line behind" in await page(log, "/")

        approve = re.search("effectlog (approve .*)", terminal(*shlex.split(advice[1])[1:]).out)[1]
        assert terminal(*shlex.split(approve.replace("YOU", "Ada"))).code == 0
        await join(runs)
        assert (done, terminal("doctor").code) == ([0, 1, 2], 0)


@pytest.mark.parametrize(
    ("cause", "why"), [("signal", "waits for signal go"), ("retry", "waits for its retry after an error")]
)
async def test_runs_in_line_are_neither_failing_nor_late(log, clock, terminal, cause, why):
    clock.step_wall(-HOUR / 2)  # The commands have the real time.
    chats = Chats()
    front, _, last = await chats.line(log, cause, "2", "3")
    async with log.worker():
        await in_line(last)
    clock.step_wall(HOUR / 2)
    async with log.worker():
        doctor, engine = terminal("doctor", "--json").json, log.run_service.engine
        assert (doctor["problems"], doctor["failing"]) == ([], {"turn": 1} if cause == "retry" else {})
        assert f"2 runs of turn wait in line behind run {front.id}, which {why}" in doctor["remarks"][-1]
        assert f"behind run {front.id}, which {why}" in text_of(terminal("show", last.id))
        assert (await engine.read(engine.reads.backlog())).due.get("turn", 0) == 0
        assert "in line" not in await page(log, "/")
        assert terminal("cancel", front.id).code == 0
        await last.result()
    assert chats.answered == ["2", "3"]


async def test_doctor_names_three_fronts_and_counts_the_other_lines(log, terminal):
    chats = Chats()
    lines = [await chats.line(log, "doubt", "2", chat=f"chat {number}") for number in range(5)]
    async with log.worker():
        for front, behind in lines:
            await reached(front, "held")
            await in_line(behind)
        (problem,) = terminal("doctor", "--json").json["problems"]
    assert re.findall(r"1 run of turn waits in line behind run (\S+),", problem) == [
        one[0].id for one in lines[:3]
    ]
    assert problem.endswith("'effectlog runs --state waiting' names the front of 2 other lines")
    listed = terminal("runs", "--state", "waiting").out
    assert all(f"behind run {front.id}" in listed for front, _ in lines)
