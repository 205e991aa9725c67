"""Danger: a formatter, or a source file that a deploy has replaced, decides who is paid."""

from __future__ import annotations

import ast
import gc
import runpy
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.providers import Providers, current, providers, send, task

from effectlog import EffectLog, RunHeld, effect

__all__ = ["providers"]

HEAD = """
def body():
    errors = []

    def attempt(pay, name):
        try:
            return pay(name)
        except ConnectionRefusedError as error:
            errors.append(error)
"""
TAIL = """
    if errors:
        raise ExceptionGroup("unsent", errors)
"""
ALL, ONLY_B = ("succeeded", {"a": 2, "b": 1}), ("held", {"a": 1, "b": 1})
PROGRAMS = {
    "a list": ('    [attempt(send, "a"),\n     attempt(send, "b")]', ConnectionRefusedError, ALL),
    "a loop": (
        '    for name in "ab":\n        attempt(send,\n                name)',
        ConnectionRefusedError,
        ALL,
    ),
    "either": ('    (attempt(send, "a")\n     or attempt(other, "b"))', ConnectionRefusedError, ONLY_B),
    "a handler": (
        '    try: send("a")\n    except ConnectionRefusedError as error: errors.append(error); send("b")',
        ConnectionRefusedError,
        ONLY_B,
    ),
    "except": (
        '    try: send("a")\n    except TimeoutError: other("b")',
        TimeoutError,
        ("succeeded", {"a": 2}),
    ),
    "finally": ('    try: send("a")\n    finally: other("b")', TimeoutError, ALL),
    # limits.md lists this one: it looks like a loop in any format.
    "either by one effect": (
        '    (attempt(send, "a")\n     or attempt(send, "b"))',
        ConnectionRefusedError,
        ALL,
    ),
}


@effect(key="other:{name}")
def other(name: str) -> str:
    return current.request(name)


def by_ruff(width: int) -> Callable[[str], str]:
    command = [sys.executable, "-m", "ruff", "format", "--isolated", f"--line-length={width}", "-"]
    return lambda source: (
        subprocess.run(command, input=source, text=True, capture_output=True, check=True).stdout
    )


def on_one_line(source: str) -> Any:
    tree = ast.parse(source)
    for node in ast.walk(tree):
        node.lineno = node.end_lineno = 1
        node.col_offset = node.end_col_offset = 0
    return tree


FORMATS = [str, by_ruff(20), by_ruff(200), lambda source: ast.unparse(ast.parse(source))]
FILES: list[Callable[[Path], object]] = [
    Path.exists,
    Path.unlink,
    lambda file: file.write_text("\n" * 7 + HEAD),
]


@pytest.mark.framework
@pytest.mark.parametrize("program", PROGRAMS)
async def test_each_format_and_each_source_file_gives_one_outcome(
    providers: Providers, tmp_path: Path, program: str
) -> None:
    calls, error, expected = PROGRAMS[program]
    source, names, bodies = HEAD + calls + TAIL, {"send": send, "other": other}, []
    texts = [formatted(source) for formatted in FORMATS]
    assert len(set(texts)) > 2
    for text in texts:
        for change in FILES:
            (file := tmp_path / f"shop{len(bodies)}.py").write_text(text, encoding="utf-8")
            bodies.append(runpy.run_path(str(file), names, "shop")["body"])
            change(file)
    exec(compile(on_one_line(source), "<one line>", "exec"), names)
    async with EffectLog(tmp_path / "runs.db") as log:
        for number, body in enumerate([*bodies, names["body"]]):
            providers.requests.clear()
            providers.errors["a"], ended = [error()], "held"
            (gc.disable if number % 2 else gc.collect)()
            try:
                with suppress(RunHeld):
                    await log.run(task(body))
                    ended = "succeeded"
            finally:
                gc.enable()
            assert (ended, providers.requests) == expected
