"""The Python programs that a page shows, each run as a reader would: saved alone in a new folder."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path


def _fenced(page: str, language: str) -> Iterator[re.Match[str]]:
    return re.finditer(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


def code_blocks(page: str, language: str) -> list[str]:
    """The text of each block that is marked with this language."""
    return [match[1] for match in _fenced(page, language)]


def snippets(page: str) -> Iterator[tuple[int, str]]:
    """Each program of a page's text, with the line at which it begins."""
    for match in _fenced(page, "python"):
        yield page[: match.start()].count("\n") + 2, match[1]


def output_after(code: str, page: str) -> str:
    """The ``text`` block that directly follows a program, or nothing."""
    found = re.search(rf"```\w*\n{re.escape(code)}```\n+```text\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    return found[1] if found else ""


def run_snippet(
    code: str, folder: Path, environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    (folder / "snippet.py").write_text(code, encoding="utf-8")
    # For the snippet that is a test: some releases of pytest-asyncio warn where this is not said.
    (folder / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope = function\n")
    command = [sys.executable, "-W", "error", "snippet.py"]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
