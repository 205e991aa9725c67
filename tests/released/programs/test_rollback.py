"""Danger: today's build stores something that 6eef58e misreads, and who takes the new one back is stuck.

What 6eef58e can't read keeps it out of a store once it is used, and so can't be among what is stored here.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import FIFTH, FOURTH, ROOT, SECOND, environment_of
from support.released_stores import FOLDER, differences, expected

from effectlog import Applied, EffectLog, NotApplied

READ = """
import json, sys
from compat_app import SECRET
from effectlog import EffectLog
from support.released_stores import contents
with EffectLog(sys.argv[1], fingerprint_secret=SECRET) as log:
    print(json.dumps(contents(log.sync)))
"""


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite")
def test_the_earlier_build_reads_the_same(not_yet_made: str, tmp_path: Path) -> None:
    for program in ("compat_app.py", "fill_store.py"):
        shutil.copy(FOLDER / program, tmp_path)

    def run(*program: str, environment: dict[str, str], **variables: str) -> str:
        path = f"{environment.get('PYTHONPATH', '')}:{ROOT / 'tests'}"
        variables |= {"PYTHONPATH": path, "COMPAT_LEDGER": str(tmp_path / "ledger.jsonl")}
        command, env = [sys.executable, *program], environment | variables
        return subprocess.run(
            command, cwd=tmp_path, env=env, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    run("fill_store.py", not_yet_made, "expected.json.gz", environment=dict(os.environ), COMPAT_MAKING="1")
    found = json.loads(run("-c", READ, not_yet_made, environment=environment_of(SECOND)))
    written = expected(tmp_path)
    # That build lacks the tags of these values, as the changelog says, and two later fields.
    (later,) = (run_id for run_id, run in written["runs"].items() if run["idempotency_key"] == "later-values")
    assert found["runs"][later]["state"] == written["runs"].pop(later)["state"]
    for run_with_ignore in (one for one in written["runs"].values() if one["task"].endswith("pays_by_card")):
        run_with_ignore["task"] = f"effectlog.call:{run_with_ignore['task']}"  # So its workers leave it.
    ids = {run["idempotency_key"]: run_id for run_id, run in written["runs"].items()}
    # Today's build names the front of a line, and that one the stored wait for the run just before.
    written["runs"][ids["line-3"]]["waiting"]["run_ids"] = [ids["line-2"]]
    assert [
        path for path in differences(written, found) if not path.endswith(("/followed_by", "/missed"))
    ] == []


# Danger: today's build takes a wrong answer back, and 6eef58e, after a deploy that was taken back, sends
# the payment again or can't take the right answer.

SHOP = """
import sys
from pathlib import Path
from effectlog import EffectLog, Retry, durable_task, effect

@effect(key="pay", in_doubt="resend")
def pay() -> str:
    with Path("sent").open("a") as sent:
        sent.write("x")
    raise ConnectionError("no answer")

@durable_task(name="order", retry=Retry(max_attempts=1))
def order() -> str:
    return pay()

if __name__ == "__main__":
    with EffectLog("shop.db") as log:
        try:
            print(log.sync.run(order.with_options(idempotency_key="a")))
        except Exception as error:
            print(type(error).__name__)
"""


@pytest.mark.slow
async def test_the_earlier_build_holds_it_and_takes_the_right_answer(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)

    def run(*program: str, earlier: bool = False) -> str:
        done = subprocess.run(
            [sys.executable, *program],
            cwd=tmp_path,
            env=environment_of(SECOND) if earlier else dict(os.environ),
            check=True,
            stdout=subprocess.PIPE,
            text=True,
        )
        return done.stdout.strip()

    def command(*words: str, earlier: bool = False) -> str:
        return run("-m", "effectlog", *words, "--store", "shop.db", earlier=earlier)

    assert run("shop.py") == "RunFailed"
    async with EffectLog(str(tmp_path / "shop.db")) as log:
        (failed,) = await log.list_runs()
    command("resolve", failed.id, "pay", "--applied", "4711", "--by", "ops")
    command("retry", failed.id)
    assert run("shop.py") == "RunHeld"

    # Whatever its declaration says: somebody has said that it happened.
    command("cancel", failed.id, earlier=True)
    command("retry", failed.id, earlier=True)
    assert run("shop.py", earlier=True) == "RunHeld"
    assert "IN DOUBT  pay" in command("doubts", earlier=True)
    command("resolve", failed.id, "pay", "--applied", '"ch_1"', "--by", "ann", earlier=True)
    assert run("shop.py", earlier=True) == "ch_1"
    assert (tmp_path / "sent").read_text() == "x"


# Danger: 0.2 stumbles over the records of a fail-over, or makes today's build lose them.

FAIL_OVER = """
import os, sys
from effectlog import EffectLog, RunHeld, current_attempt, durable_task, effect, fact, operation_id

@effect(key="charge:{provider}", not_applied=ConnectionRefusedError)
def charge(provider: str) -> str:
    operation_id()
    if f"die-at-{provider}" in sys.argv:
        os.kill(os.getpid(), 9)
    if f"{provider}-down" in sys.argv:
        raise ConnectionRefusedError
    print(provider, flush=True)
    return provider

@durable_task(name="order", key="one")
def order() -> None:
    try:
        charge("a")
    except ConnectionRefusedError:
        charge("b")
    # 0.2 doesn't wait for the record of a refusal. A new fact is committed after it, and is waited for.
    fact(f"paid:{current_attempt().number}", bool)
    if "die" in sys.argv:
        os.kill(os.getpid(), 9)

with EffectLog("shop.db"):
    try:
        order()
    except RunHeld:
        print("held")
"""


def start_shop(folder: Path, *starts: str) -> list[str]:
    """Run FAIL_OVER once for each build with its arguments. Return what they print."""
    (folder / "shop.py").write_text(FAIL_OVER)
    printed = ""
    for start in starts:
        build, *words = start.split()
        env = environment_of(FOURTH) if build == "0.2" else dict(os.environ)
        done = subprocess.run(
            [sys.executable, "shop.py", *words],
            cwd=folder,
            env=env,
            check=False,
            capture_output=True,
            text=True,
        )
        assert done.returncode == (-9 if "die" in start else 0), done.stderr
        printed += done.stdout
    return printed.split()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("starts", "paid"),
    [
        (["today a-down die", "today"], ["b"]),
        (["today a-down die", "0.2"], ["b", "a"]),  # As the changelog says.
        (["today a-down die", "0.2 a-down die", "today"], ["b"]),
    ],
)
def test_the_earlier_build_ignores_a_recorded_refusal(
    tmp_path: Path, starts: list[str], paid: list[str]
) -> None:
    assert start_shop(tmp_path, *starts) == paid


@pytest.mark.slow
@pytest.mark.parametrize("answer", [NotApplied(), Applied("a")], ids=["not applied", "applied"])
def test_a_replaced_effect_that_the_earlier_build_left_in_doubt_is_not_resent(
    tmp_path: Path, answer: Applied | NotApplied
) -> None:
    assert start_shop(tmp_path, "today a-down die", "0.2 die-at-a", "today") == ["b", "held"]
    with EffectLog(tmp_path / "shop.db") as log:
        (held,) = log.sync.list_runs()
        log.sync.resolve(held.id, "charge:a", answer, by="ann")
    assert start_shop(tmp_path, "today") == []


# Danger: 0.3 stumbles over a question about another way, or sends the request without its answer.

ANOTHER_WAY = """
import sys
from effectlog import EffectLog, Retry, RunHeld, current_attempt, durable_task, effect

@effect(key="{action}", in_doubt="hold")
def request(action: str) -> None:
    print(action)

@durable_task(name="order", key="one", retry=Retry(delay=0), **dict.fromkeys(sys.argv[1:], "hold"))
def order() -> None:
    if current_attempt().number == 1:
        request("refund")
        raise LookupError
    request("ship")

with EffectLog("shop.db"):
    try:
        order()
    except RunHeld:
        print("held")
"""


@pytest.mark.slow
def test_the_earlier_build_respects_a_question_about_another_way(tmp_path: Path) -> None:
    def run(*words: str, env: dict[str, str] | None = None) -> str:
        return subprocess.check_output([sys.executable, *words], cwd=tmp_path, env=env, text=True)

    def command(*words: str) -> str:
        return run("-m", "effectlog", *words, "--store", "shop.db", "--key", "one", env=earlier)

    earlier = environment_of(FIFTH)
    (tmp_path / "shop.py").write_text(ANOTHER_WAY)
    assert run("shop.py", "on_divergence") == "refund\nheld\n"
    assert "takes another way" in command("show")
    assert run("shop.py", env=earlier) == "held\n"
    command("approve", "ship", "--by", "ann")
    assert run("shop.py", env=earlier) == "ship\n"
