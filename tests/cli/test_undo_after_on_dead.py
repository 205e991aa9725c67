"""Danger: ``on_dead=`` has refunded a failed order, and an undo refunds it again."""

import re
import shlex

import pytest
from support.polling import eventually

from effectlog import ActionRefused, Retry, RunFailed, durable_task, effect

SENT: list[str] = []


@effect(key="refund", in_doubt="hold")
def refund() -> None:
    SENT.append("refund")


@effect(key="charge", in_doubt="hold", undo=refund)
def charge() -> None:
    SENT.append("charge")


@durable_task(name="handled.alert")
@effect(key="mail", in_doubt="hold")
def alert(run_id: str, error: str) -> None:
    SENT.append("mail")


@durable_task(name="handled.order", retry=Retry(max_attempts=1), on_dead=alert)
def order() -> None:
    charge()
    raise ValueError("no such address")


@pytest.fixture
async def log(terminal):
    SENT.clear()
    async with terminal.log() as log, log.worker():
        yield log


@pytest.fixture
async def run(log):
    """A failed order whose handler has acted."""
    run = await log.enqueue(order)
    with pytest.raises(RunFailed):
        await run.result(20)
    await eventually(lambda: log.list_runs(task=alert, state="succeeded"))
    return run


async def test_a_program_needs_force_to_begin_the_undo_but_not_to_find_it(log, run) -> None:
    with pytest.raises(ActionRefused, match=r"has made effect 'mail'.* undo\(force=True\)"):
        await run.undo(by="ann")
    with pytest.raises(ActionRefused, match="has made effect 'mail'"):
        await run.cancel(force=True, undo=True)
    assert SENT == ["charge", "mail"]
    undo = await run.undo(by="ann", force=True)
    assert (await undo.result(20))["undone"] == ["charge"]
    assert ((await run.undo(by="ann")).id, SENT) == (undo.id, ["charge", "mail", "refund"])


def test_a_blocking_program_needs_force(log, run) -> None:
    blocking = log.sync.get_run(run.id)
    with pytest.raises(ActionRefused, match="has made effect 'mail'"):
        blocking.undo(by="ann")
    assert blocking.undo(by="ann", force=True).created


@pytest.mark.parametrize("words", ["undo RUN", "undo --state failed", "cancel RUN --undo --force"])
async def test_the_command_that_a_refusal_names_undoes_the_run(terminal, log, run, words) -> None:
    refused = terminal.inside(*words.replace("RUN", run.id).split(), "--by", "Ann Lee")
    assert refused.code == ("RUN" in words)
    assert len(await log.list_runs()) == 2
    (command,) = re.findall(r"run 'effectlog (undo .*)'", " ".join((refused.out + refused.err).split()))
    assert terminal.inside(*shlex.split(command)).code == 0
    await (await run.undo(by="ann")).result(20)
    assert SENT == ["charge", "mail", "refund"]
