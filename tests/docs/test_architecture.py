"""The page's call passes through the files and makes the commits that the page names."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.manual import read_page
from support.snippets import code_blocks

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


@pytest.mark.slow
@pytest.mark.parametrize(
    "heading",
    ["The call succeeds", "The process dies after the charge", "The process dies during the charge"],
)
def test_the_call_takes_the_way_that_the_page_describes(heading: str, tmp_path: Path) -> None:
    section = re.split(r"\n#|\nA repeat ", PAGE.partition(f"### {heading}\n")[2])[0]
    (shop,) = code_blocks(PAGE, "py")
    (tmp_path / "shop.py").write_text(shop.replace("with EffectLog", f"{TRACER}\nwith EffectLog"))
    for command in re.findall(r"(?m)^\$ python (.*)", section):
        subprocess.run([sys.executable, *command.split()], cwd=tmp_path, check=False)
    trace = (tmp_path / "trace").read_text()
    files = re.findall(r"`([\w/]+\.py)`", section)
    assert files
    assert [file for file in files if f"/{file}\n" not in trace] == []
    if heading == "The call succeeds":
        # Opening the log subscribes, and a slow machine may renew the lease meanwhile.
        commits = re.findall(r"(?m)^commit (.+)", re.sub(" Subscribe| Renew", "", trace))
        assert commits == ["CreateRuns Claim", "StartEffect", "FinishEffect", "EndAttempt"]
