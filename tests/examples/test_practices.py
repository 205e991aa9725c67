"""Danger: somebody copies an example whose sync effect blocks a worker's loop, or whose effect builds its
client.

The first keeps every other run of the worker waiting; the second makes a doubt more likely, because
whatever an effect does beside its request widens the time in which a kill leaves one.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest
from support.snippets import code_blocks

ROOT = Path(__file__).parents[2]
CODE = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in sorted((ROOT / "examples").rglob("*.py"))
}
PAPERS = {
    path.name: "\n".join([*code_blocks(text, "python"), *code_blocks(text, "py")])
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
    if (text := path.read_text(encoding="utf-8"))
}
CLIENTS = re.compile(r"(Client|Session|\bclient)$")
Function = ast.FunctionDef | ast.AsyncFunctionDef


def decorated(tree: ast.AST, name: str) -> list[Function]:
    return [
        node
        for node in ast.walk(tree)
        if isinstance(node, Function)
        and any(re.match(rf"{name}\b", ast.unparse(decorator)) for decorator in node.decorator_list)
    ]


def calls(function: Function) -> list[str]:
    return [ast.unparse(node.func) for node in ast.walk(function) if isinstance(node, ast.Call)]


def harm(code: str) -> list[str]:
    tree = ast.parse(code)
    effects = decorated(tree, "effect")
    blocking = {effect.name for effect in effects if isinstance(effect, ast.FunctionDef)}
    tasks = [task for task in decorated(tree, "durable_task") if isinstance(task, ast.AsyncFunctionDef)]
    blocked = [f"{task.name} calls {name}" for task in tasks for name in calls(task) if name in blocking]
    built = [
        f"{effect.name} builds {name}"
        for effect in effects
        for name in calls(effect)
        if CLIENTS.search(name)
        and name != "client"  # A function of that name that keeps one is what is meant.
    ]
    return blocked + built


@pytest.mark.parametrize("where", [*CODE, *PAPERS])
def test_what_people_copy_does_neither(where: str) -> None:
    assert harm({**CODE, **PAPERS}[where]) == []


def test_both_are_found() -> None:
    code = """
@effect(key="a")
def sends():
    with httpx.Client() as client:
        client.post()

@effect(key="b")
async def awaited():
    boto3.client("ses")

@durable_task
async def task():
    sends()
    await asyncio.to_thread(sends)
    await awaited()
"""
    assert harm(code) == [
        "task calls sends",
        "sends builds httpx.Client",
        "awaited builds boto3.client",
    ]
    assert sum(code.count("@effect") for code in [*CODE.values(), *PAPERS.values()]) > 10
