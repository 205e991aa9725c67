"""Tasks are renamed, changed and removed while runs of them wait: no run is lost, and no worker falls over
one."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import asked
from support.polling import eventually
from support.providers import answer

from effectlog import EffectLog, Retry, Run, RunFailed, RunState, durable_task, effect
from effectlog._core.decorators.registry import _tasks
from effectlog._tools.doctor.examination import examine
from effectlog._tools.operator.run_notes import notes_about
from effectlog.codec import register
from effectlog.store import commands as c
from effectlog.store.sqlite.store import SqliteStore


def forget(name: str) -> None:
    """As in a process that never had the other version of the code."""
    _tasks.specs.pop(name, None)
    _tasks._known.pop(name, None)


@pytest.fixture
def deploy() -> Iterator[Callable[..., Any]]:
    """Declare a task anew, as another version of the code would."""
    deployed: set[str] = set()

    def declare(function: Any, name: str = "deployed", **options: Any) -> Any:
        deployed.add(name)
        forget(name)
        return durable_task(name=name, **options)(function)

    yield declare
    for name in deployed:
        forget(name)


async def _one(a: int) -> str:
    return f"a={a}"


async def test_a_run_that_nobody_knows_stays_pending_and_is_passed_by(log: EffectLog, deploy: Any) -> None:
    unknown = await log.enqueue(deploy(_one), 1)
    forget("deployed")
    known = deploy(_one, "known")
    async with log.worker():
        assert await (await log.enqueue(known, 2)).result(10) == "a=2"
        assert (await unknown.record()).state is RunState.PENDING
    assert [record.id for record in await log.list_runs(state="pending")] == [unknown.id]
    store = log.run_service.engine.store
    health = await log.run_service.engine.read(store.health())
    assert [row["task"] for row in health["pending"]] == ["deployed"]  # type: ignore[attr-defined]


async def test_an_alias_keeps_old_runs_alive_after_a_rename(log: EffectLog, deploy: Any) -> None:
    old = await log.enqueue(deploy(_one), 1)
    forget("deployed")
    renamed = deploy(_one, "renamed", aliases=["deployed"], concurrency=1)
    async with log.worker():
        new = await log.enqueue(renamed, 2)
        assert [await old.result(10), await new.result(10)] == ["a=1", "a=2"]


async def _with_default(a: int, b: int = 5) -> str:
    return f"a={a} b={b}"


async def _without_default(a: int, b: int) -> str:
    return f"a={a} b={b}"


async def _renamed(c: int) -> str:
    return f"c={c}"


async def _with_unstored_default(a: int, b: int | None = None) -> str:
    return f"a={a} b={b}"


async def _removed() -> str:
    return "nothing"


async def test_a_new_parameter_with_a_default_is_filled_in(log: EffectLog, deploy: Any) -> None:
    run = await log.enqueue(deploy(_one), 1)
    deploy(_with_default)
    async with log.worker():
        assert await run.result(10) == "a=1 b=5"


async def test_a_number_as_a_default_is_that_of_the_code_that_enqueues(log: EffectLog, deploy: Any) -> None:
    async def later(a: int, b: int = 6) -> str:
        return f"a={a} b={b}"

    run = await log.enqueue(deploy(_with_default), 1)
    deploy(later)
    async with log.worker():
        assert await run.result(10) == "a=1 b=5"


@pytest.fixture
async def timed_log(tmp_path: Path, movable_clock: Any) -> Any:
    async with EffectLog(SqliteStore(tmp_path / "timed.db", clock=movable_clock), lease=1e6) as log:
        yield log


async def released(run: Run[Any], times: int) -> None:
    await eventually(
        run.record,
        lambda record: [one.outcome for one in record.attempts] == ["released"] * times,
        timeout=30,
    )


class Speed(enum.Enum):
    SLOW, EXPRESS = 1, 2


async def _at_speed(a: int, speed: Speed) -> str:
    return speed.name


@pytest.mark.parametrize("new", ["parameter", "default", "member"])
async def test_an_old_worker_leaves_a_run_of_the_next_release_to_a_new_one(
    timed_log: EffectLog, movable_clock: Any, deploy: Any, monkeypatch: pytest.MonkeyPatch, new: str
) -> None:
    old, changed, args, result = {
        "parameter": (_one, _with_default, (1, 7), "a=1 b=7"),
        "default": (_without_default, _with_unstored_default, (1,), "a=1 b=None"),
        "member": (_at_speed, _at_speed, (1, Speed.EXPRESS), "EXPRESS"),
    }[new]
    service, once = timed_log.run_service, Retry(max_attempts=1)
    run = await timed_log.enqueue(deploy(changed, retry=once), *args)
    with monkeypatch.context() as earlier:
        earlier.setitem(globals(), "Speed", enum.Enum("Speed", ["SLOW"], module=__name__))
        earlier.setitem(_at_speed.__annotations__, "speed", "Any")
        async with timed_log.worker(tasks=[deploy(old, retry=once)]):
            await released(run, 1)
    summary = await service.summary(run.id)
    in_runs = (await notes_about(service, [summary])).about(summary)
    (in_doctor,) = (await examine(service, timedelta(days=1))).pending
    assert "waits up to an hour for a worker of another release" in in_runs
    assert in_doctor.waits == in_runs
    movable_clock.advance(6)
    async with timed_log.worker(tasks=[deploy(changed, retry=once)]):
        assert await run.result(10) == result


@pytest.mark.parametrize(
    ("changed", "parameter"), [(_without_default, "'b'"), (_renamed, "'a'"), (_removed, "'a'")]
)
async def test_a_signature_that_no_longer_fits_fails_the_run_after_an_hour_and_a_fix_lets_it_go_on(
    timed_log: EffectLog, movable_clock: Any, deploy: Any, changed: Any, parameter: str
) -> None:
    log = timed_log
    run: Run[str] = await log.enqueue(deploy(_one, retry=Retry(max_attempts=3, delay=0.0)), 1)
    deploy(changed, retry=Retry(max_attempts=3, delay=0.0))
    fine = deploy(_one, "fine")
    movable_clock.advance(86_400)  # The hour begins with the first release.
    async with log.worker():
        for releases, seconds in enumerate([3000, 590, 301], 1):
            await released(run, releases)
            movable_clock.advance(seconds)
        with pytest.raises(RunFailed, match=parameter) as caught:
            await run.result(10)
        assert "retry" in str(caught.value)
        assert [one.outcome for one in (await run.record()).attempts] == ["released"] * 3 + ["error"]
        assert await (await log.enqueue(fine, 2)).result(10) == "a=2"
        deploy(_one)
        await run.retry()
        assert await run.result(10) == "a=1"


sent: list[str] = []


@effect(key="e:{key}")
def send(key: str) -> str:
    sent.append(key)
    return key


@effect(key="changed:{key}", name="send under another key")
def send_before(key: str) -> str:
    sent.append(f"changed {key}")
    return key


@effect(key="template:{key}", name="send under another key")
def send_after(key: str) -> str:
    sent.append(f"template {key}")
    return key


def _body(*keys: str, fail: bool = False) -> Any:
    async def body() -> list[str]:
        values = [send(key) for key in keys]
        if fail:
            raise RuntimeError("stop here")
        return values

    return body


async def _redeployed(log: EffectLog, deploy: Any, before: Any, after: Any, skips: str = "") -> Run[Any]:
    """Execute one body until it has failed once, and then another, which a person may let skip steps."""
    task = deploy(before, retry=Retry(delay=0.2, jitter=0.0))
    async with log.worker():
        run: Run[Any] = await log.enqueue(task)
        await eventually(run.record, lambda record: record.error is not None, interval=0.005)
        deploy(after)
        if skips:
            (question,) = await asked(run)
            assert question.missed == skips
            await answer(log, "approve", question)
        await run.result(10)
    return run


@pytest.mark.parametrize(
    ("keys", "skips"),
    [
        (("one", "new", "two", "three"), "effect 'e:two'"),
        (("two", "three", "one"), ""),
        (("new", "one", "two"), "effect 'e:one', effect 'e:two'"),
    ],
    ids=["added between", "reordered", "added before"],
)
async def test_a_changed_body_replays_by_key_and_runs_only_what_is_new(
    log: EffectLog, deploy: Any, keys: tuple[str, ...], skips: str
) -> None:
    sent.clear()
    run = await _redeployed(log, deploy, _body("one", "two", fail=True), _body(*keys), skips)
    assert await run.result(10) == list(keys)
    assert sorted(sent) == sorted({"one", "two", *keys})


async def test_effects_that_the_new_body_no_longer_calls_keep_their_records(
    log: EffectLog, deploy: Any
) -> None:
    run = await _redeployed(log, deploy, _body("one", "two", fail=True), _body("one"))
    assert [record.key for record in (await run.record()).effects] == ["e:one", "e:two"]


async def test_a_declared_key_of_a_shared_name_is_another_step(log: EffectLog, deploy: Any) -> None:
    async def before() -> None:
        send_before("x")
        raise RuntimeError("stop here")

    async def after() -> None:
        send_after("x")

    run = await _redeployed(log, deploy, before, after, "effect 'changed:x'")
    (question,) = (await run.record()).questions
    assert "it has skipped what an earlier attempt did" in question.text


class DeploysWhileClaiming:
    """A store beside which the task is declared anew right after its run was claimed."""

    def __init__(self, path: Path, declare: Callable[[], object]) -> None:
        self.inner = SqliteStore(path)
        self.declare = declare

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def apply(self, commands: Sequence[c.Command]) -> list[c.Outcome]:
        outcomes = await self.inner.apply(commands)
        if any(isinstance(outcome, c.Claimed) and outcome.runs for outcome in outcomes):
            self.declare()
        return outcomes


async def test_a_claim_under_way_executes_what_is_declared_by_now(tmp_path: Path, deploy: Any) -> None:
    store: Any = DeploysWhileClaiming(tmp_path / "runs.db", lambda: deploy(_one))
    async with EffectLog(store, check_store=False) as log:
        run: Run[str] = await log.enqueue(deploy(_one), 1)
        deploy(_renamed)
        async with log.worker():
            assert await run.result(10) == "a=1"


class Undecodable:
    pass


register(Undecodable, encode=lambda _: 1, decode=lambda stored: stored["cents"])


async def _takes_any(value: Any) -> None: ...


async def test_a_caller_does_not_wait_for_another_release_to_read_its_own_arguments(
    log: EffectLog, deploy: Any
) -> None:
    with pytest.raises(RunFailed, match="DecodingError"):
        await log.run(deploy(_takes_any), Undecodable())
