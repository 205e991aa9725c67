"""Danger: a reader copies a task from the first guides, and the crash matrix rejects it."""

from __future__ import annotations

import ast
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from support.snippets import code_blocks, run_snippet

pytestmark = [pytest.mark.slow, pytest.mark.framework]

ROOT = Path(__file__).parents[2]
GUIDES = [
    "README.md",
    *(
        f"docs/{name}.md"
        for name in ("concepts", "quickstart", "guides/http", "guides/mail", "reference/errors")
    ),
]
IMPORTS = "from effectlog import durable_task, effect\nfrom effectlog.testing import crash_matrix\n"
VALUES = {"int": 7, "str": "ann@example.com", "list[str]": ["ann@example.com", "bob@example.com"]}
"""An argument for each annotation."""


def declarations(block: str) -> str:
    """Return the program without the statements that open a log and call its tasks."""
    statements = ast.parse(block).body
    return "\n".join(ast.unparse(one) for one in statements if not isinstance(one, ast.With | ast.If))


def matrix_calls(block: str) -> Iterator[str]:
    for one in ast.parse(block).body:
        if any("durable_task" in ast.unparse(line) for line in getattr(one, "decorator_list", ())):
            arguments = [VALUES[ast.unparse(argument.annotation)] for argument in one.args.args]
            yield f"crash_matrix({one.name}, *{arguments}).raise_if_unsafe()"


@contextmanager
def serving(block: str) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-uc", block], stdout=subprocess.PIPE, text=True) as server:
        try:
            assert "listening" in server.stdout.readline()
            yield
        finally:
            server.kill()


@pytest.mark.parametrize("guide", GUIDES)
def test_every_task_of_a_guide_passes(guide: str, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        page = re.sub(
            r"\b80[0-2]\d\b", str(free.getsockname()[1]), (ROOT / guide).read_text(encoding="utf-8")
        )
    blocks = code_blocks(page, "py(?:thon)?")
    # README's payout needs a bank, and gets its matrix in docs/test_readme.py.
    programs = [block for block in blocks if "@durable_task" in block and "def pay_out" not in block]
    assert programs
    with ExitStack() as servers:
        for block in blocks:
            if ": listening" in block:
                servers.enter_context(serving(block))
        for block in programs:
            if name := re.match(r"# (\w+\.py)\n", block):  # A later program may import it.
                (tmp_path / name[1]).write_text(block, encoding="utf-8")
            done = run_snippet("\n".join([IMPORTS, declarations(block), *matrix_calls(block)]), tmp_path)
            assert done.returncode == 0, done.stderr
