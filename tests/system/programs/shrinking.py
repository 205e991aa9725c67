"""Proposes smaller programs. The command line keeps one for as long as its verdict stays the same."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import MISSING, fields, replace

from system.programs.tree import (
    Choice,
    EachCard,
    Gather,
    Loop,
    Node,
    Program,
    Race,
    Send,
    Steps,
    Swap,
    Task,
    Timeout,
    find,
)


def smaller_programs(program: Program) -> list[Program]:
    """Return the programs that one change makes of this one, the smallest first."""
    candidates = filter(is_valid, dict.fromkeys(simpler(program)))
    return sorted(candidates, key=lambda candidate: len(repr(candidate)))


def simpler(node: Node) -> Iterator[Node]:
    for field in fields(node):
        value = getattr(node, field.name)
        values = [] if field.default in (MISSING, value) else [field.default]
        if isinstance(value, Node):
            values += simpler(value)
        elif isinstance(value, tuple):
            values += simpler_sequences(value)
        yield from (replace(node, **{field.name: other}) for other in values)


def simpler_sequences(parts: tuple) -> Iterator[tuple]:
    """Drop a part, replace it by one of its own blocks, or simplify it."""
    for at, part in enumerate(parts):
        replacements = [()]
        if isinstance(part, Node):
            replacements += filter(is_block, vars(part).values())
            replacements += [(part.payment,)] if isinstance(part, EachCard) else []
            replacements += [(other,) for other in simpler(part)]
        yield from (parts[:at] + replacement + parts[at + 1 :] for replacement in replacements)


def is_block(value: object) -> bool:
    return isinstance(value, tuple) and all(isinstance(part, Node) for part in value)


def has_its_values(task: Task, program: Program) -> bool:
    """Only a task with ``ignore=`` uses lent values. The main task may also pass them on."""
    if task.ignores:
        return bool(program.calls) and task.on_error == "caller"
    for node in find(task, Node, in_inner_tasks=False):
        match node:
            case Choice() | Swap() | EachCard() | Send(card=str()) | Task(card_in_key=True):
                return False
            case Task(ignores=True) if task is not program.main:
                return False
    return not task.card_in_key


def is_valid(program: Program) -> bool:
    items = (item for loop in find(program, Loop) for item in loop.items)
    if not all(isinstance(item, Send | Steps | Task) for item in items):
        return False
    if not all(call.cards for call in program.calls):
        return False
    if not all(has_its_values(task, program) for task in find(program, Task)):
        return False
    gathers = any(node.how != "threads" for node in find(program, Gather))
    return program.is_async or not (gathers or any(find(program, Race | Timeout)))
