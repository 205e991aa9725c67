"""The page's call passes through the files and makes the commits that the page names."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.manual import read_page
from support.snippets import code_blocks

import effectlog

PACKAGE = str(Path(effectlog.__file__).parent)
PAGE = read_page("contributing/architecture.md")
TRACER = """
import sys, threading

trace = open("trace", "w", buffering=1)

def note(frame, event, _):
    if event == "call" and frame.f_code.co_flags & 1:  # A function, not the body of a module or class.
        trace.write(f"{frame.f_code.co_filename}\\n")
        if frame.f_code.co_name == "apply_batch":
            trace.write(f"commit {' '.join(type(one).__name__ for one in frame.f_locals['commands'])}\\n")

threading.setprofile(note)
sys.setprofile(note)
"""
SUCCEEDS = "The call succeeds"
HEADINGS = [SUCCEEDS, "The process dies after the charge", "The process dies during the charge"]
TO_READ = re.findall(r"(?m)^\| [^|]+ \| `([\w/]+\.py)` \|", PAGE.partition("## Follow one call")[0])


def section(heading: str) -> str:
    return re.split(r"\n#|\nA repeat ", PAGE.partition(f"### {heading}\n")[2])[0]


def traced(heading: str, folder: Path, task: str = "def pay") -> str:
    """Type the section's commands. Return what the last one has executed within its call of the task."""
    (shop,) = code_blocks(PAGE, "py")
    call = "pay(sys.argv[1])"
    if task.startswith("async"):
        shop = f"import asyncio\n{shop}".replace("def pay", task).replace(call, f"asyncio.run({call})")
    shop = shop.replace("with EffectLog", f"{TRACER}\nwith EffectLog")
    shop = shop.replace("    try:\n", "    trace.write('calling\\n')\n    try:\n")
    (folder / "shop.py").write_text(f"{shop}    trace.write('called\\n')\n")
    for command in re.findall(r"(?m)^\$ python (.*)", section(heading)):
        subprocess.run([sys.executable, *command.split()], cwd=folder, check=False)
    _, during, _ = re.split(r"(?m)^call(?:ing|ed)$", (folder / "trace").read_text())
    return during


@pytest.mark.slow
@pytest.mark.parametrize("heading", HEADINGS)
def test_the_call_takes_the_way_that_the_page_describes(heading: str, tmp_path: Path) -> None:
    trace = traced(heading, tmp_path)
    files = re.findall(r"`([\w/]+\.py)`", section(heading))
    assert files
    assert [file for file in files if f"/{file}\n" not in trace] == []
    if heading == SUCCEEDS:
        # Opening the log subscribes, and a slow machine may renew the lease meanwhile.
        commits = re.findall(r"(?m)^commit (.+)", re.sub(" Subscribe| Renew", "", trace))
        assert commits == ["CreateRuns Claim", "StartEffect", "FinishEffect", "EndAttempt"]


@pytest.mark.slow
@pytest.mark.parametrize("task", ["def pay", "async def pay"])
@pytest.mark.parametrize("heading", HEADINGS)
def test_a_plain_call_executes_no_file_of_the_worker(heading: str, task: str, tmp_path: Path) -> None:
    folders = {Path(file).parent.name for file in traced(heading, tmp_path, task).splitlines()}
    assert "execution" in folders
    assert "worker" not in folders


@pytest.mark.slow
def test_the_files_to_read_are_executed_and_are_as_long_as_stated(tmp_path: Path) -> None:
    ours = [
        line for line in dict.fromkeys(traced(SUCCEEDS, tmp_path).splitlines()) if line.startswith(PACKAGE)
    ]
    found = {name: next(file for file in ours if file.endswith(f"/{name}")) for name in TO_READ}
    stated = re.search(r"about (\d+) files.*These (\d+) do its work, in about ([\d,]+)\slines", PAGE)
    touched, to_read, lines = (int(number.replace(",", "")) for number in stated.groups())
    assert to_read == len(found)
    assert touched == pytest.approx(len(ours), rel=0.15)
    assert lines == pytest.approx(
        sum(Path(file).read_text().count("\n") for file in found.values()), rel=0.15
    )
