"""Danger: the core rewords a sentence, and the page silently stops putting it in an operator's words."""

from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

from effectlog import Destination, EffectLog, ErrorInfo, RunHeld, durable_task, effect
from effectlog._tools.operator import words
from effectlog.store.sqlite.store import SqliteStore
from effectlog.testing.clock import MovableClock

pytestmark = pytest.mark.asyncio(loop_scope="session")

DAY = timedelta(days=1)
BANK = Destination("bank", retention=DAY)


@pytest.mark.parametrize(
    ("contract", "days", "expected"),
    [
        (None, 0, "the destination may carry it out twice"),
        (None, 0, "the run uses the result that you enter"),
        (None, 0, "its outcome is unknown, so a person must decide"),
        (Destination("post", on_repeat="ignores"), 0, "carries out every request, even a repeat"),
        (Destination("post", on_repeat="ignores"), 0, "repeat: is a second effect"),
        (BANK, 0, "the destination recognises a repeat"),
        (BANK, 2, "may no longer recognise a repeat"),
        (BANK.replace(after_5xx="unknown"), 0, "doesn't recognise a repeat after a server error"),
        (BANK.replace(failure_rule="replayed"), 0, "the destination treats it as a new request"),
    ],
)
async def test_the_sentences_about_a_doubt_are_plain(
    tmp_path: Path, contract: Destination | None, days: int, expected: str
) -> None:
    @effect(key="pay", name=f"pay: {expected}", destination=contract, in_doubt="hold")
    async def pay() -> None:
        raise TimeoutError

    @durable_task(name=f"pays: {expected}")
    async def pays() -> None:
        with suppress(TimeoutError):
            await pay()
        await pay()

    clock = MovableClock()
    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock), check_store=False) as log:
        with pytest.raises(RunHeld):
            await log.run(pays)
        clock.advance(days * DAY.total_seconds())
        (run,), (doubt,) = await log.list_runs(), await log.list_doubts()
    sentences = [f"repeat: {doubt.repeat}", *(f"{one.means}: {one.because}" for one in doubt.choices)]
    assert expected in "\n".join([words.error_text(run.error), *sentences])


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("effect 'a': its policy is to hold", "effect 'a': its outcome is unknown, so a person must decide"),
        ("nothing was sent, and this is final. To send it anyway, start a new run", "this is final"),
        (
            (
                "run 1 failed with Refused: 550; an effect has failed permanently, and every attempt sees "
                "that again: make a new run, with another key; it repeats this run's completed effects"
            ),
            "Refused: 550",
        ),
    ],
)
async def test_what_an_earlier_build_has_stored_is_reworded_and_loses_its_harmful_advice(
    stored, shown
) -> None:
    assert words.error_text(ErrorInfo("effectlog.RunFailed", stored)).endswith(shown)
