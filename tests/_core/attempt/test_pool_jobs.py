"""Danger: a task's thread pool records nothing, so each attempt sends its requests again."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from io import BytesIO
from typing import Any

import pytest
from support.allowed_warnings import take_unraised
from support.on_each_store import store
from support.polling import eventually_sync
from support.providers import task

from effectlog import (
    AttemptOver,
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    RunHeld,
    blocking,
    current_attempt,
    current_log,
    effect,
    fact,
    operation_id,
)
from effectlog._core import carried, context
from effectlog._core.attempt import concurrent_work, pool_jobs
from effectlog._core.attempt.body import Body

__all__ = ["store"]

SENT: Counter[str] = Counter()
ONCE = Retry(max_attempts=1)
EACH_ONCE = dict.fromkeys("abcdef", 1)


@pytest.fixture
def log(store: str) -> Iterator[EffectLog]:
    SENT.clear()
    with EffectLog(store) as opened:
        yield opened


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    """The application's own pool, which outlives its tasks."""
    with ThreadPoolExecutor(2) as threads:
        yield threads


@effect(key="mail:{to}")
def mail(to: str) -> str:
    SENT[to] += 1
    return to


@effect(key="mail:{to}")
async def mail_async(to: str) -> str:
    SENT[to] += 1
    return to


def fail_first() -> None:
    if current_attempt().number == 1:
        raise OSError("the database is away")


class OwnPool(ThreadPoolExecutor):
    def submit(self, function: Any, /, *args: Any) -> Any:
        return super().submit(lambda: function(*args))


def in_another_pool(to: str) -> str:
    with ThreadPoolExecutor(1) as inner:
        return inner.submit(mail, to).result()


def in_a_bound_thread(to: str) -> str:
    thread = threading.Thread(target=current_attempt().bind(mail), args=[to])
    thread.start()
    thread.join()
    return to


without_key, with_key = task(lambda to: mail(to)), task(lambda to: mail(to), key="{to}")  # noqa: PLW0108
JOBS = {
    "an effect": mail,
    "a function": lambda to: mail(to.lower()),
    "an event loop": lambda to: asyncio.run(mail_async(to)),
    "a task without a key": without_key,
    "a task with a key": with_key,
    "another pool": in_another_pool,
    "a bound thread": in_a_bound_thread,
    "a fact": lambda to: fact(to, lambda: SENT.update(to) or to),
}


@pytest.mark.gate_runs("sqlite-*", "postgres-an effect")
@pytest.mark.parametrize("job", JOBS)
def test_a_retry_replays_what_the_jobs_have_sent(log: EffectLog, job: str) -> None:
    def invite() -> list[str]:
        with (OwnPool if job == "a function" else ThreadPoolExecutor)(3) as threads:
            sent = list(threads.map(JOBS[job], EACH_ONCE))
        fail_first()
        return sent

    assert (task(invite)(), SENT) == ([*EACH_ONCE], EACH_ONCE)
    assert len(log.sync.list_runs()) == (7 if job == "a task with a key" else 1)


def test_run_in_executor_is_recorded(log: EffectLog) -> None:
    async def invite() -> None:
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.run_in_executor(None, mail, to) for to in EACH_ONCE))
        fail_first()

    asyncio.run(task(invite)())
    assert SENT == EACH_ONCE


def test_a_shared_pool_keeps_runs_apart(log: EffectLog, pool: ThreadPoolExecutor) -> None:
    invite = task(lambda: pool.submit(mail, "a").result())
    invite(), invite(), pool.submit(mail, "a").result()
    assert (SENT, [len(run.effects) for run in log.sync.list_runs()]) == ({"a": 3}, [1, 1])


def test_a_job_has_the_carried_variables_and_no_others(
    log: EffectLog, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carried, "declared", {})
    tenant, other = carried.carry(ContextVar("pool tenant", default="main")), ContextVar("other", default="")
    tenant.set("acme"), other.set("private")
    try:
        assert task(lambda: pool.submit(lambda: (tenant.get(), other.get())).result())() == ("acme", "")
    finally:
        context.carried_names.discard(tenant.name)


@pytest.mark.parametrize("how", ["unread", "caught", "bound"])
def test_a_conflict_fails_the_run_although_the_task_never_sees_it(log: EffectLog, how: str) -> None:
    @effect(key="mail")
    def send(to: str) -> None:
        SENT[to] += 1

    def quietly(to: str) -> None:
        with suppress(Exception):
            send(to)

    def invite() -> None:
        job = {"unread": send, "caught": quietly, "bound": current_attempt().bind(send)}[how]
        with ThreadPoolExecutor(1) as threads:
            threads.map(job, "ab")

    with pytest.raises(RunFailed, match=r"EffectConflict.*add the differing values to its key"):
        log.sync.run(task(invite))
    assert SENT == {"a": 1}


@pytest.mark.parametrize("cause", ["can't be fingerprinted", "needs a run key"])
def test_another_unread_refusal_fails_the_run_which_a_retry_finishes(log: EffectLog, cause: str) -> None:
    send = effect(key="send")(lambda to: SENT.update("a"))
    wrong = {
        "can't be fingerprinted": lambda: send(threading.Lock()),
        "needs a run key": lambda: current_log().sync.enqueue(without_key, "a"),
    }

    def invite() -> None:
        with ThreadPoolExecutor(1) as threads:
            threads.submit(wrong[cause] if current_attempt().number == 1 else lambda: send("a"))

    with pytest.raises(RunFailed, match=cause) as failed:
        log.sync.run(task(invite))
    (run := log.sync.get_run(failed.value.run_id)).retry()
    with log.sync.worker():
        run.result(30)
    assert SENT == {"a": 1}


def test_a_task_that_reads_its_futures_as_advised_retries_a_refused_job(log: EffectLog) -> None:
    refused = {"a", "b"}

    @effect(key="mail", not_applied=ConnectionRefusedError)
    def send(to: str) -> None:
        if to in refused:
            refused.remove(to)
            raise ConnectionRefusedError
        SENT[to] += 1

    def invite(to: str, *, reads: bool) -> None:
        with ThreadPoolExecutor(1) as threads:
            job = threads.submit(send, to)
        if reads:
            job.result()

    inviting = task(invite, key="{to}")
    with pytest.warns(EffectLogWarning, match="Read each job's future"):
        inviting("a", reads=False)
    inviting("b", reads=True)
    assert SENT == {"b": 1}


def test_a_doubt_in_a_job_holds_the_run_after_the_other_jobs(log: EffectLog) -> None:
    @effect(key="pay:{to}", in_doubt="hold")
    def pay(to: str) -> None:
        SENT[to] += 1
        if to == "b":
            raise TimeoutError

    def pay_all() -> None:
        are_submitted = threading.Event()  # A job that the task has yet to submit doesn't delay the hold.
        with ThreadPoolExecutor(3) as threads:
            paid = threads.map(lambda to: are_submitted.wait(30) and pay(to), EACH_ONCE)
            are_submitted.set()
            list(paid)

    with pytest.raises(RunHeld, match="pay:b"):
        task(pay_all)()
    assert SENT == EACH_ONCE


# --- Jobs that outlive their task ---------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["returns", "fails"])
def test_a_task_that_ends_first_still_records_its_jobs(
    log: EffectLog, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(pool_jobs, "TIME_TO_JOIN", 30.0)
    is_awaited, wait_for = threading.Event(), pool_jobs.wait_for
    monkeypatch.setattr(pool_jobs, "wait_for", lambda *one, **how: is_awaited.set() or wait_for(*one, **how))

    def invite() -> None:
        pool.map(lambda to: is_awaited.wait(30) and mail(to), EACH_ONCE)
        if end == "fails":
            raise LookupError("the card is declined")

    with suppress(LookupError):
        task(invite, ONCE)()
    assert (SENT, len(log.sync.list_runs()[0].effects)) == (EACH_ONCE, 6)


def test_a_late_job_is_sent_as_in_the_bare_program(log: EffectLog, pool: ThreadPoolExecutor) -> None:
    has_ended, jobs = threading.Event(), []
    task(lambda: jobs.append(pool.submit(lambda: has_ended.wait(30) and mail("a"))))()
    has_ended.set()
    assert (jobs[0].result(), SENT) == ("a", {"a": 1})


def test_a_late_job_of_a_failed_attempt_leaves_its_request_to_the_retry(
    log: EffectLog, pool: ThreadPoolExecutor
) -> None:
    is_retried, jobs = threading.Event(), []

    def invite() -> None:
        jobs.append(pool.submit(lambda: is_retried.wait(30) and mail("a")))
        fail_first()
        is_retried.set()
        jobs[-1].result()

    task(invite)()
    assert (type(jobs[0].exception()), SENT, take_unraised()) == (AttemptOver, {"a": 1}, ["left-behind"])


@pytest.mark.parametrize("state", ["waiting", "held"])
def test_a_job_is_sent_before_its_run_waits(
    log: EffectLog, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    is_awaited, count = threading.Event(), Body.unfinished_jobs.fget
    monkeypatch.setattr(Body, "unfinished_jobs", property(lambda body: is_awaited.set() or count(body)))
    refund = effect(key="refund", approval="Refund?")(lambda: None)

    def ask() -> None:
        pool.submit(lambda: is_awaited.wait(30) and mail("a"))
        blocking.sleep("a day", 86_400) if state == "waiting" else refund()

    with log.sync.worker(tasks=[asking := task(ask)]):
        run = log.sync.enqueue(asking)
        eventually_sync(lambda: run.record().state == state, timeout=30)
    assert SENT == {"a": 1}


def test_the_tasks_timeout_ends_the_wait_for_its_jobs(log: EffectLog, pool: ThreadPoolExecutor) -> None:
    has_joined, has_ended = threading.Event(), threading.Event()

    def job() -> None:
        mail("a"), has_joined.set(), has_ended.wait(30), mail("b")

    async def invite() -> None:
        pool.submit(job)
        await asyncio.to_thread(has_joined.wait, 30)

    with pytest.raises(RunFailed, match="Timeout"):
        log.sync.run(task(invite, ONCE, timeout=0.3))
    has_ended.set()
    pool.shutdown()
    assert "b" not in SENT


def test_a_librarys_endless_job_lets_the_run_be_parked(
    log: EffectLog, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrent_work, "LEAVE_BEHIND_AFTER", 0.1)
    stopped = threading.Event()

    def remind() -> int:
        if current_attempt().number == 1:
            pool.submit(stopped.wait, 60)
            blocking.sleep("a day", 86_400)
        return 1

    try:
        with log.sync.worker(tasks=[reminding := task(remind)]):
            run = log.sync.enqueue(reminding)
            eventually_sync(lambda: run.record().state == "waiting", timeout=30)
    finally:
        stopped.set()


# --- Pools that are unchanged -------------------------------------------------------------------------------


def test_a_bare_thread_keeps_its_warning(log: EffectLog) -> None:
    send = effect(key="bare")(lambda: SENT.update("a"))

    def invite() -> None:
        (thread := threading.Thread(target=send)).start()
        thread.join()

    task(invite)()
    assert (SENT, take_unraised()) == ({"a": 1}, ["outside-task"])


@pytest.mark.slow
def test_a_pool_that_pickles_its_jobs_still_works(log: EffectLog) -> None:
    def compute() -> int:
        with InterpreterPoolExecutor(1) as interpreters:
            return interpreters.submit(abs, -3).result()

    assert task(compute)() == 3


@pytest.mark.framework
def test_asgirefs_pools_work_inside_an_effect_and_in_the_task(log: EffectLog) -> None:
    sync = pytest.importorskip("asgiref.sync")

    def there_and_back(function: Any) -> Any:
        async def on_a_loop() -> Any:
            return [await sync.sync_to_async(function, thread_sensitive=one)() for one in (True, False)]

        return sync.async_to_sync(on_a_loop)()

    @effect(key="ids")
    def ids() -> int:
        SENT["ids"] += 1
        return len({operation_id(), *there_and_back(operation_id)})

    def both() -> int:
        names = iter("ab")
        there_and_back(lambda: mail(next(names)))
        found = ids()
        fail_first()
        return found

    assert (task(both)(), SENT) == (1, {"a": 1, "b": 1, "ids": 1})


@pytest.mark.slow
@pytest.mark.framework
def test_boto3s_pool_uploads_inside_an_effect_once(log: EffectLog) -> None:
    boto3, moto = pytest.importorskip("boto3"), pytest.importorskip("moto")
    parts = pytest.importorskip("boto3.s3.transfer").TransferConfig(5 * 2**20, multipart_chunksize=5 * 2**20)

    @effect(key="upload", in_doubt="resend")
    def upload() -> None:
        s3.upload_fileobj(BytesIO(bytes(11 * 2**20)), "invoices", "all.zip", Config=parts)

    with moto.mock_aws():
        s3 = boto3.client("s3", region_name="us-east-1")
        s3.create_bucket(Bucket="invoices")
        s3.meta.events.register("before-call.s3.UploadPart", lambda **_: SENT.update(["part"]))
        task(lambda: upload() or fail_first())()
        assert (s3.head_object(Bucket="invoices", Key="all.zip")["ContentLength"], SENT) == (
            11 * 2**20,
            {"part": 3},
        )
