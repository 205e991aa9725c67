"""One process of a program: its caller or worker, and a truthful operator who sees it through."""

from __future__ import annotations

import asyncio
import inspect
import re
import time
from concurrent import futures
from contextlib import ExitStack, suppress
from enum import StrEnum
from types import ModuleType

from system.programs.helpers import truth_about
from system.programs.history import Event, Kind
from system.programs.lent_values import CARDS, arguments_of, later_calls
from system.programs.tree import Enqueue, Program, Signal, Task, find
from system.programs.world import Declined, World

from effectlog import (
    ActionRefused,
    EffectLog,
    EffectRecord,
    NotInDoubt,
    QuestionRecord,
    RunFailed,
    RunHeld,
    RunState,
    RunSummary,
)

POLL = 0.03
FRUITLESS_RETRIES = 2
"""The operator gives up after this many retries in a row without progress."""


class Mode(StrEnum):
    """The answer that the operator always gives to a hold, or ``on_divergence="fail"``."""

    FAIL = "fail"
    REJECT = "reject"
    APPROVE = "approve"


def task_of(run: RunSummary) -> str:
    """The name in the tree. An undoing run keeps its prefix."""
    return re.sub(r"\w+\.", "", run.task)


class Operator:
    def __init__(self, program: Program, module: ModuleType, log: EffectLog, mode: Mode) -> None:
        self.program = program
        self.module = module
        self.world: World = module.world
        self.history = self.world.history
        self.log = log.sync
        self.mode = mode
        self.calls = program.executed_by != "a worker"
        roots = find(program, Enqueue) if self.calls else [program]
        self.workers_tasks = [task.name for root in roots for task in find(root, Task) if not task.ignores]
        self.unsent_signals = {
            signal: task.name
            for task in find(program, Task)
            for signal in find(task, Signal, in_inner_tasks=False)
        }
        self.progress_at_failures: list[int] = []
        self.fruitless_retries = FRUITLESS_RETRIES

    def see_through(self) -> Event:
        with ExitStack() as stack:
            if self.workers_tasks:
                tasks = [getattr(self.module, name) for name in self.workers_tasks]
                stack.enter_context(self.log.worker(tasks=tasks))
            caller = stack.enter_context(futures.ThreadPoolExecutor(1))
            if not self.calls:
                self.log.enqueue(self.module.main)
            while True:
                if self.calls:
                    self.attend_during(caller.submit(self.call))
                main = self.attend_until_quiet()
                if main.state is RunState.SUCCEEDED:
                    return Event(Kind.RETURNED, "main", self.log.get_run(main.id).result())
                if main.state is RunState.FAILED and not self.retry(main):
                    return Event(Kind.FAILED, "main", f"{main.error.type}: {main.error.message}")

    def call(self) -> None:
        with suppress(RunFailed, RunHeld):
            self.call_main()

    def call_main(self, **arguments: object) -> None:
        if self.program.is_async:
            asyncio.run(self.module.main(**arguments))
        else:
            self.module.main(**arguments)

    def attend_during(self, call: futures.Future) -> None:
        """A call returns when it needs a decision, but it waits for a signal."""
        while futures.wait([call], POLL if self.unsent_signals else None).not_done:
            for run in self.log.list_runs(values=False):
                self.send_signals(run)
        call.result()

    def attend_until_quiet(self) -> RunSummary:
        """Return the main run once the worker, if there is one, has nothing left to do."""
        while True:
            runs = self.log.list_runs(values=False)
            for run in runs:
                self.send_signals(run)
                if run.state is RunState.HELD:
                    with suppress(ActionRefused, NotInDoubt):  # The second caller's operator was faster.
                        self.decide(run)
            unfinished = {task_of(run).removeprefix("undo:") for run in runs if not run.state.ended}
            if unfinished.isdisjoint(self.workers_tasks):
                return next(run for run in runs if task_of(run) == "main")
            time.sleep(POLL)

    def send_signals(self, run: RunSummary) -> None:
        for signal, task in self.unsent_signals.copy().items():
            if task == task_of(run) and (signal.early or (run.waiting and run.waiting.key == signal.name)):
                del self.unsent_signals[signal]
                self.history.add(Kind.NOTE, signal.name, "sent")
                with suppress(ActionRefused):  # The run has succeeded without it.
                    self.log.send(run.id, signal.name, signal.name, by="operator")

    def decide(self, run: RunSummary) -> None:
        record = self.log.get_run(run.id).record()
        if record.state is not RunState.HELD:
            return
        questions = [question for question in record.questions if question.open]
        for question in questions:
            self.answer(question, task_of(run))
        for effect in record.effects:
            if effect.in_doubt and not questions:
                self.resolve(run, effect)

    def resolve(self, run: RunSummary, effect: EffectRecord) -> None:
        truth = truth_about(self.world, effect.operation_id, new_operation=self.program.renews_operations)
        self.history.add(Kind.NOTE, effect.key, f"resolved as {type(truth).__name__}")
        self.log.resolve(run.id, effect.key, truth, by="operator", if_requests=effect.requests)

    def answer(self, question: QuestionRecord, task: str) -> None:
        """The history comes first, because the run resumes at once."""
        key = re.sub(r" \(try \d+\)|:(good|bad)\S+", "", question.effect_key)
        name = key.split()[-1]  # The key of a run's step ends with its run key.
        if question.missed:
            approves = self.mode is Mode.APPROVE
            self.history.add(Kind.NOTE, name, f"question: missed {question.missed}")
            self.history.add(Kind.APPROVED if approves else Kind.REJECTED, name, task)
        else:
            approves = self.world.nodes[name].approval != "reject"
            self.history.add(Kind.GRANTED if approves else Kind.DENIED, name, "its own approval")
        answer = self.log.approve if approves else self.log.reject
        answer(question.run_id, question.effect_key, by="operator", question=question.id)

    def retry(self, main: RunSummary) -> bool:
        """Prepare another round for the failed run. Return False to give up."""
        progress = self.history.progress()
        if self.progress_at_failures.count(progress) == self.fruitless_retries:
            return False
        self.progress_at_failures.append(progress)
        self.history.add(Kind.NOTE, "main", f"failed with {main.error.type}")
        if not (self.calls and self.program.main.on_error == "caller"):
            with suppress(ActionRefused):  # It is undone, or the second caller has restarted it.
                self.log.get_run(main.id).retry()
        return True


class LendingOperator(Operator):
    """Calls with changing values, and gives up only when each has failed with no doubt left."""

    def __init__(self, program: Program, module: ModuleType, log: EffectLog, mode: Mode) -> None:
        super().__init__(program, module, log, mode)
        self.one_round = len(program.calls) + len(later_calls(program))
        self.fruitless_retries = FRUITLESS_RETRIES * self.one_round

    def call(self) -> None:
        if not self.program.main.ignores:
            super().call()
            return
        call = self.world.next_call()
        values = arguments_of(call)
        try:
            self.call_main(**{name: values[name] for name in inspect.signature(self.module.main).parameters})
        except Declined as error:
            for card in re.findall(f"declined ({'|'.join(CARDS)})", str(error))[:1]:
                self.history.add(Kind.DECLINED, card, call.cards)
        except (RunFailed, RunHeld) as error:
            self.history.add(Kind.NOTE, "main", f"raised {type(error).__name__}")
        if call.hasty:
            self.call()

    def retry(self, main: RunSummary) -> bool:
        if self.progress_at_failures.count(self.history.progress()) >= self.one_round:
            self.resolve_failed_runs()
        return super().retry(main)

    def resolve_failed_runs(self) -> None:
        for run in self.log.list_runs(state=RunState.FAILED, values=False):
            for effect in self.log.get_run(run.id).record().effects:
                if effect.in_doubt:
                    with suppress(ActionRefused, NotInDoubt):  # The second caller was faster.
                        self.resolve(run, effect)
