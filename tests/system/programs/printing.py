"""Prints a program as a Python module. A task returns the operations that it saw succeed."""

from __future__ import annotations

from system.programs.tree import (
    Block,
    Choice,
    EachCard,
    Enqueue,
    Finally,
    Gather,
    Loop,
    Node,
    Own,
    Program,
    Race,
    Send,
    Signal,
    Steps,
    Swap,
    Task,
    Timeout,
    Try,
    find,
)

IMPORTS = """\
from effectlog import Retry, current_log, durable_task, effect, fact, operation_id, signal
from system.programs.helpers import *
# The driver supplies `world`."""
ON_ERROR = {
    "retry": "retry=Retry(max_attempts={attempts}, delay=0)",
    "caller": "retry='caller'",
    "undo": "retry=Retry(max_attempts=2, delay=0), on_failure='undo'",
}
POLICIES = {
    "resend": "in_doubt='resend'",
    "hold": "in_doubt='hold'",
    "look up": "in_doubt=look_up(world)",
    "look up with a contract": "in_doubt=look_up(world), destination=BANK",
}
REFUSALS = {
    "not_applied": "not_applied=ConnectionRefusedError, final=Declined",
    "final": "final=(ConnectionRefusedError, Declined)",
    "undeclared": "final=Declined",
}
AFTER_HANDLER = {"go on": [], "raise": ["raise"], "raise own": ["raise OwnError('gave up')"]}
AFTER_LOOP = {
    "raise group": "raise ExceptionGroup('unsent', {errors})",
    "raise first": "raise {errors}[0]",
    "raise own": "raise OwnError('some failed')",
}
GATHERS = {"gather": "gathered", "task group": "in_task_group", "threads": "in_threads"}
LENT = "cards, card, flag, password"


def as_python(program: Program, *, holds: bool) -> str:
    return Printer(program, holds).module()


def indented(lines: list[str]) -> list[str]:
    return [f"    {line}" for line in lines or ["pass"]]


def is_stacked(task: Task) -> bool:
    is_one_send = [type(node) for node in task.body] == [Send]
    return task.how == "stacked" and is_one_send and task.ignores == bool(task.body[0].card)


def parameters_of(node: Send | Steps | Task) -> str:
    match node:
        case Send(card=str()):
            return "card, password"
        case Task(ignores=True):
            return parameters_of(node.body[0]) if is_stacked(node) else LENT
    return ""


def key_option(name: str, *, with_card: bool) -> str:
    return f"key='{name}:{{card}}'" if with_card else f"key={name!r}"


def options_of(send: Send) -> str:
    options = [POLICIES[send.policy], REFUSALS[send.refusal]]
    if send.retry == "effect":
        options.append("retry=Retry(max_attempts=2, delay=0)")
    if send.approval:
        options.append("approval='Send it?'")
    if send.undo:
        options.append(f"undo={send.undo.name}")
    if send.alert:
        options.append("after_doubt=True")
    if send.card:
        options.append("ignore=['password']")
    return ", ".join(options)


class Printer:
    def __init__(self, program: Program, holds: bool) -> None:
        self.program = program
        self.holds = holds
        self.define = "async def" if program.is_async else "def"
        self.wait = "await " if program.is_async else ""
        self.suffix = "_async" if program.is_async else ""
        self.shared: dict[str, str] = {}
        """The name of each shared function, by its options."""

    def module(self) -> str:
        tasks = list(find(self.program, Task))
        stacked = {task.body[0] for task in tasks if is_stacked(task)}
        declarations = [
            *(self.operation(send) for send in find(self.program, Send) if send not in stacked),
            *map(self.signal, find(self.program, Signal)),
            *(self.function(item.name, self.block(item.body)) for item in find(self.program, Steps)),
            *map(self.task, tasks),
        ]
        return "\n\n".join([IMPORTS, *map("\n".join, declarations)]) + "\n"

    def operation(self, send: Send) -> list[str]:
        # An undo gets its arguments from the effect that it reverses, so it can't share a function.
        if not self.program.shares_functions or send.card or send.name.startswith("undo_"):
            return self.effect(send, send.name)
        options, lines = options_of(send), []
        if options not in self.shared:
            self.shared[options] = f"shared{len(self.shared) + 1}"
            lines = [
                f"@effect(key='{{name}}', {options})",
                f"{self.define} {self.shared[options]}(name):",
                self.request("name"),
            ]
        return [*lines, f"{send.name} = lambda: {self.shared[options]}({send.name!r})"]

    def effect(self, send: Send, function: str) -> list[str]:
        return [
            f"@effect({key_option(send.name, with_card=send.card == 'in key')}, {options_of(send)})",
            f"{self.define} {function}({parameters_of(send)}):",
            self.request(repr(send.name), ", card" if send.card else ""),
        ]

    def request(self, name: str, more: str = "") -> str:
        return f"    return {self.wait}world.request{self.suffix}({name}, operation_id(){more})"

    def signal(self, signal: Signal) -> list[str]:
        return [f"@signal(key={signal.name!r})", f"{self.define} {signal.name}() -> str: ..."]

    def task(self, task: Task) -> list[str]:
        options = [] if task.how == "once" else [key_option(task.name, with_card=task.card_in_key)]
        # The operator retries only the main run, so the others must outlast their faults.
        options.append(ON_ERROR[task.on_error].format(attempts=3 if task is self.program.main else 8))
        if self.holds == task.ignores:  # Otherwise that is the default.
            options.append(f"on_divergence={'hold' if self.holds else 'fail'!r}")
        if task.ignores:  # A stacked task also ignores what its effect does.
            options.append(f"ignore={['card'] if is_stacked(task) else LENT.split(', ')}")
        if is_stacked(task):
            function = self.effect(task.body[0], task.name)
        else:
            opening = [f"world.begin({task.name!r})"]
            if task is self.program.main and self.program.calls and not task.ignores:
                opening.append(f"{LENT} = arguments_of(world.next_call()).values()")
            function = self.function(task.name, opening + self.block(task.body), parameters_of(task))
        return [f"@durable_task({', '.join(options)})", *function]

    def function(self, name: str, body: list[str], parameters: str = "") -> list[str]:
        return [f"{self.define} {name}({parameters}):", *indented(["done = []", *body, "return done"])]

    def call(self, node: Send | Steps | Task) -> str:
        match node:
            case Send(retry="loop", card=None):
                return f"try_twice{self.suffix}({node.name})"
            case Task(how="once"):
                return f"{node.name}.once({node.name!r})"
        return f"{node.name}({parameters_of(node)})"

    def block(self, block: Block) -> list[str]:
        return [line for node in block for line in self.statement(node)]

    def clause(self, head: str, block: Block, *more: str) -> list[str]:
        return [head, *indented([*self.block(block), *more])]

    def statement(self, node: Node) -> list[str]:
        match node:
            case Send() | Steps() | Task():
                return [f"done += {self.wait}{self.call(node)}"]
            case Own(name):
                return [f"world.own_code({name!r})"]
            case Signal(name, early=True):  # A concurrent wait needs a deadline of at most a minute.
                return [f"done.append({self.wait}{name}.within({name!r}, 59))"]
            case Signal(name):
                return [f"done.append({self.wait}{name}())"]
            case Enqueue(task):
                log = "await current_log()" if self.program.is_async else "current_log().sync"
                return [f"if ({log}.enqueue({task.name})).created:", f"    world.enqueued({task.name!r})"]
            case Try(body, catches, handler, then):
                handling = self.clause(f"except {catches}:", handler, *AFTER_HANDLER[then])
                return self.clause("try:", body) + handling
            case Finally(body, clean_up):
                return self.clause("try:", body) + self.clause("finally:", clean_up)
            case Timeout(name, body):
                return self.clause(f"async with world.timeout({name!r}):", body)
            case Gather(name, left, right, how):
                return [
                    *self.function(f"{name}_left", self.block(left)),
                    *self.function(f"{name}_right", self.block(right)),
                    f"done += {self.wait}{GATHERS[how]}({name}_left, {name}_right)",
                ]
            case Loop():
                return self.loop(node)
            case Race():
                return self.race(node)
        return self.lent_statement(node)

    def lent_statement(self, node: Node) -> list[str]:
        match node:
            case Choice(if_set, otherwise):
                return self.clause("if flag:", if_set) + self.clause("else:", otherwise)
            case Swap():
                return self.lent_statement(node.as_choice())
            case EachCard(payment, catches):
                pay = f"lambda card: {self.call(payment)}"
                return [f"done += {self.wait}each_card{self.suffix}(cards, {pay}, {catches})"]
        raise NotImplementedError(node)

    def loop(self, loop: Loop) -> list[str]:
        items = ", ".join(f"lambda: {self.call(item)}" for item in loop.items)
        lines = [
            f"{loop.name} = []",
            f"for item in [{items}]:",
            "    try:",
            f"        done += {self.wait}item()",
            f"    except {loop.catches} as error:",
            f"        {loop.name}.append(error)",
        ]
        ending = [] if loop.then == "go on" else [AFTER_LOOP[loop.then].format(errors=loop.name)]
        if loop.if_errors or ending:
            lines += self.clause(f"if {loop.name}:", loop.if_errors, *ending)
        return lines

    def race(self, race: Race) -> list[str]:
        lines = [
            f"winner = await race({self.call(race.left)}, {self.call(race.right)}, cancels={race.cancels})"
        ]
        if race.fact:
            lines.append(f"winner = fact({race.name!r}, lambda: winner)")
        return lines + self.clause("if winner == 'left':", race.if_left) + self.clause("else:", race.if_right)
