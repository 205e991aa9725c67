"""The page's upgrade works as shown, with a released build and on the stores that such builds have left."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from support import ROOT
from support.manual import read_page
from support.reader import Shell, surprises
from support.released_builds import FIRST, LATEST, SECOND, environment_of
from support.released_stores import FOLDER, expected, restored
from support.snippets import code_blocks, run_snippet

from effectlog import EffectLog, RunHeld, __version__, current_log, durable_task, effect
from effectlog._core.effects import children

pytestmark = [pytest.mark.slow, pytest.mark.history]

PAGE = read_page("operations/upgrading.md")
PROSE = " ".join(PAGE.split())
OLD, NEW = "0.7.0", __version__
(SHOP,) = code_blocks(PAGE, "py")
(DIFF,) = code_blocks(PAGE, "diff")
CHANGES = re.findall(r"(?m)^-(.*)\n\+(.*)", DIFF)
SENDS = "    print(what, key)\n"
NOTES = """\
    with open("requests", "a") as requests:
        print(sys.modules["effectlog"].__version__, sys.argv[1], what, key, file=requests)
"""


def install(folder: Path, old: str) -> None:
    """Stand in for the page's two virtual environments."""
    for name, source in {"old": environment_of(old)["PYTHONPATH"], "new": ROOT}.items():
        (folder / name / "bin").mkdir(parents=True)
        for program, options in {"python": "", "effectlog": "-m effectlog"}.items():
            script = folder / name / "bin" / program
            script.write_text(f'#!/bin/sh\nPYTHONPATH="{source}" exec "{sys.executable}" {options} "$@"\n')
            script.chmod(0o755)


def changed(program: str, changes: list[tuple[str, str]]) -> str:
    for before, after in changes:
        assert program.count(before) == 1, before
        program = program.replace(before, after)
    return program


def format_of(store: Path) -> int:
    (query,) = code_blocks(read_page("changelog.md"), "sql")
    with closing(sqlite3.connect(store)) as connection:
        return connection.execute(query.replace("effectlog.", "effectlog_")).fetchone()[0]


def test_a_reader_who_upgrades_and_rolls_back_sees_what_the_page_shows(tmp_path: Path) -> None:
    install(tmp_path, LATEST)
    shop = changed(SHOP, [(SENDS, SENDS + NOTES)])
    on_old, on_new = PAGE.replace(SHOP, shop).split(f"```diff\n{DIFF}```\n")
    on_new, rolled_back = on_new.split("## Roll back")
    found = []
    for program, part in ((shop, on_old), (changed(shop, CHANGES), on_new), (shop, rolled_back)):
        (tmp_path / "shop.py").write_text(program, encoding="utf-8")
        found += surprises(part, tmp_path)
    if found:
        pytest.fail("\n".join(found), pytrace=False)

    requests = [line.split() for line in (tmp_path / "requests").read_text().splitlines()]
    sent = {
        (OLD, "A-1"): "stock charge receipt",
        (OLD, "A-2"): "stock charge",
        (OLD, "A-3"): "stock charge",
        (NEW, "A-2"): "receipt",
        (NEW, "A-3"): "charge receipt",
        (NEW, "A-4"): "stock charge receipt",
    }
    assert [line[:3] for line in requests] == [[*by, what] for by in sent for what in sent[by].split()]
    charges = Counter((order, *key) for _, order, what, *key in requests if what == "charge")
    assert [(order, times) for (order, _), times in charges.items()] == [
        ("A-1", 1),
        ("A-2", 1),
        ("A-3", 2),
        ("A-4", 1),
    ]
    assert len({key for _, key in charges}) == 4


def test_the_shop_needs_each_of_its_changes(tmp_path: Path) -> None:
    def order_after_a_slow_read(order: str, changes: list[tuple[str, str]]) -> str:
        for arguments in ([order, "stock-slow"], [order]):
            done = run_snippet(f"import sys; sys.argv[1:] = {arguments}\n{changed(SHOP, changes)}", tmp_path)
        return done.stdout + done.stderr

    read, option = CHANGES
    assert "ConfigurationError" in order_after_a_slow_read("A-1", [read])
    assert order_after_a_slow_read("A-2", [option]) == "failed\n"
    assert re.fullmatch(r"stock \ncharge \S+\nreceipt \npaid\n", order_after_a_slow_read("A-3", CHANGES))


def test_a_run_that_the_old_release_has_held_after_a_kill_waits_for_its_decision(tmp_path: Path) -> None:
    install(tmp_path, LATEST)
    kill = '    if f"{what}-kill" in sys.argv:\n        import os; os.kill(os.getpid(), 9)\n'
    shop = changed(SHOP, [(SENDS, SENDS + NOTES + kill)])
    with closing(Shell(tmp_path)) as shell:
        (tmp_path / "shop.py").write_text(shop, encoding="utf-8")
        shell.enter("old/bin/python shop.py A-1 charge-kill; old/bin/python shop.py A-2 receipt-kill")
        assert "RunHeld" in shell.enter("old/bin/python shop.py A-2")
        (tmp_path / "shop.py").write_text(changed(shop, CHANGES), encoding="utf-8")
        shell.enter("\n".join(re.findall(r"(?m)^\$ (export .*|.* backup .*|.* migrate)$", PAGE)))
        assert shell.enter("new/bin/python shop.py A-1").endswith("paid\n")
        assert "RunHeld" in shell.enter("new/bin/python shop.py A-2")
        shell.enter("new/bin/effectlog resolve --key order:A-2 receipt --applied null --by me")
        assert shell.enter("new/bin/python shop.py A-2") == "paid\n"
    requests = [line.split() for line in (tmp_path / "requests").read_text().splitlines()]
    assert " ".join(line[2] for line in requests if line[0] == OLD) == "stock charge stock charge receipt"
    assert [line[1:] for line in requests if line[0] == NEW] == [requests[1][1:], ["A-1", "receipt"]]


PRELUDE = """
import warnings
from concurrent.futures import ThreadPoolExecutor
from effectlog import EffectLog, durable_task, effect
warnings.simplefilter("ignore")

@effect(key="mail", in_doubt="hold")
def mail(to): print("mail", to)
"""
STEPS = {
    "a call without a key": (
        "Or write `task.__wrapped__(...)`, which is the old call.",
        """
@durable_task
def greet(): mail("ann")
greet()
""",
        ("\ngreet()", "\ngreet.__wrapped__()"),
        "mail ann\n",
    ),
    "an alert": (
        "such as an alert or an unlock, with `after_doubt=True`",
        """
@effect(key="put", own_key=True)
def put(): raise TimeoutError
@durable_task(key="job", retry="caller")
def job():
    try: put()
    except TimeoutError: mail("operator"); raise
with EffectLog("a.db"):
    try: job()
    except TimeoutError: pass
""",
        ('in_doubt="hold"', 'in_doubt="hold", after_doubt=True'),
        "mail operator\n",
    ),
    "a returned error": (
        "in a `try`, and declare its errors in `final=`",
        """
@effect(key="ping")
def ping(): return None, TimeoutError()
@durable_task(key="job")
def job():
    ping()
    mail("ann")
with EffectLog("a.db"): job()
""",
        ("    ping()\n", "    try: ping()\n    except TimeoutError: pass\n"),
        ('key="ping"', 'key="ping", final=TimeoutError'),
        "mail ann\n",
    ),
    "a pool": (
        'give each call its own key,** as in `key="mail:{to}"`',
        """
@durable_task(key="job")
def job():
    with ThreadPoolExecutor(1) as pool: list(pool.map(mail, ["ann", "bob"]))
with EffectLog("a.db"): job()
""",
        ('key="mail"', 'key="mail:{to}"'),
        "mail ann\nmail bob\n",
    ),
    "an optional field": (
        "Mark each optional field of a run key as `{name?}`",
        """
@durable_task(key="job:{coupon}")
def job(coupon): mail("ann")
with EffectLog("a.db"): job(None), job(None)
""",
        ("{coupon}", "{coupon?}"),
        "mail ann\n",
    ),
}
"""A step's words, a program of the old release, the changes that obey the step, and what it sends."""


@pytest.mark.parametrize("step", STEPS)
def test_a_common_step_gives_a_program_its_old_requests_back(step: str, tmp_path: Path) -> None:
    def end_of(code: str, folder: str, environment: dict[str, str] | None = None) -> tuple[int, str]:
        (tmp_path / folder).mkdir()
        done = run_snippet(code, tmp_path / folder, environment)
        return done.returncode, done.stdout

    words, program, *changes, requests = STEPS[step]
    assert words in PROSE
    assert end_of(PRELUDE + program, "old", environment_of(LATEST)) == (0, requests)
    assert end_of(PRELUDE + program, "unchanged") != (0, requests)
    assert end_of(changed(PRELUDE + program, changes), "changed") == (0, requests)


async def test_a_timeout_with_the_added_room_outlasts_a_parents_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "Add two seconds to an `asyncio.timeout`" in PROSE
    room, enough_before = 2.0, 2.0
    assert room > children.PARK_AFTER + children.LINGER
    monkeypatch.setattr(children, "LINGER", 100.0)  # A busy machine must not park the parent.
    sent = []

    @durable_task(name="upgraded child", key="{limit}")
    async def pack(limit: float) -> None:
        await asyncio.sleep(0.22)

    @effect(key="ship", in_doubt="hold")
    async def ship(limit: float) -> None:
        sent.append(limit)
        await asyncio.sleep(enough_before - 0.2)

    @durable_task(name="upgraded parent", key="{limit}")
    async def parent(limit: float) -> None:
        async with asyncio.timeout(limit):
            await (await current_log().enqueue(pack, limit)).result()
            await ship(limit)

    async with EffectLog(tmp_path / "runs.db") as log, log.worker(tasks=[pack, parent]):
        tight, roomy = [await log.enqueue(parent, limit) for limit in (enough_before, enough_before + room)]
        await roomy.result(30)
        with pytest.raises(RunHeld):
            await tight.result(30)
    assert sorted(sent) == [enough_before, enough_before + room]


@pytest.mark.gate_runs(FIRST)
@pytest.mark.parametrize("build", [FIRST, SECOND])
def test_a_stored_sample_keeps_its_runs_and_its_backup_is_the_way_back(build: str, tmp_path: Path) -> None:
    sample = FOLDER / build / "sqlite"
    store = Path(restored(sample, tmp_path)).rename(tmp_path / "shop.db")
    before = format_of(store)
    install(tmp_path, build)
    with closing(Shell(tmp_path)) as shell:

        def lists_all_runs(version: str, file: str) -> bool:
            shell.enter(f"{version}/bin/effectlog runs --json --limit 1000 --store {file} > listed")
            listed = (tmp_path / "listed").read_text(encoding="utf-8")
            return all(run_id in listed for run_id in expected(sample)["runs"])

        shell.enter("\n".join(re.findall(r"(?m)^\$ (export .*|.* backup .*|.* migrate)$", PAGE)))
        assert format_of(tmp_path / "before.db") == before < format_of(store)
        assert lists_all_runs("new", "shop.db")
        assert lists_all_runs("old", "before.db")
