"""Tasks that hand their work to other processes, which call an effect there."""

from __future__ import annotations

import multiprocessing
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import joblib

from effectlog import Retry, durable_task, effect

SPAWN = multiprocessing.get_context("spawn")
FORKSERVER = multiprocessing.get_context("forkserver")


@effect(key="pay")
def pay(sent: str) -> str:
    with Path(sent).open("a") as file:
        file.write("paid\n")
    return "paid"


@effect(key="pay elsewhere")
def pay_elsewhere(sent: str) -> str:
    """Its request is made by another process, which calls an effect as a part of it."""
    return by_executor(sent)


def work(sent: str) -> str:
    """What came of the effect, and what was said."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        try:
            return " ".join([pay(sent), *(str(one.message) for one in said)])
        except Exception as error:
            return f"{type(error).__name__}: {error}"


def by_executor(sent: str, context: Any = SPAWN) -> str:
    with ProcessPoolExecutor(1, mp_context=context) as pool:
        return pool.submit(work, sent).result()


def by_forkserver(sent: str) -> str:
    return by_executor(sent, FORKSERVER)


def by_pool(sent: str) -> str:
    with SPAWN.Pool(1) as pool:
        return pool.apply(work, (sent,))


def answer(queue: Any, sent: str) -> None:
    queue.put(work(sent))


def by_process(sent: str) -> str:
    queue = SPAWN.Queue()
    process = SPAWN.Process(target=answer, args=(queue, sent))
    process.start()
    said = queue.get(timeout=60)
    process.join()
    return said


def by_joblib(sent: str) -> str:
    """Its processes stay, for whoever comes next."""
    return joblib.Parallel(2)(joblib.delayed(work)(sent) for _ in range(1))[0]


WAYS: dict[str, Callable[[str], str]] = {
    way.__name__: way for way in (by_executor, by_forkserver, by_pool, by_process, by_joblib, pay_elsewhere)
}


@durable_task(retry=Retry(max_attempts=1))
def hand_over(way: str, sent: str) -> str:
    return WAYS[way](sent)
