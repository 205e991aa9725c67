"""Danger: a test reads a shared folder that is half filled, or each process fills it again."""

from __future__ import annotations

import subprocess
import sys
from uuid import uuid4

import pytest
from support import with_support
from support.platforms import not_on_windows

FILL = """
import os, sys
from support.shared_folders import made_once

def fill(folder):
    (folder / str(os.getpid())).touch()
    print("filling", flush=True)
    input()
    (folder / "last").touch()

print("asking", flush=True)
print(*sorted(os.listdir(made_once(sys.argv[1], fill))))
"""


@not_on_windows("Windows has no flock")
@pytest.mark.parametrize("first_ends", ["by itself", "by a kill"])
def test_a_second_process_gets_only_a_complete_folder(first_ends: str) -> None:
    command = [sys.executable, "-c", FILL, uuid4().hex]
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": with_support()}
    with subprocess.Popen(command, **options) as first:
        assert [first.stdout.readline() for _ in range(2)] == ["asking\n", "filling\n"]
        with subprocess.Popen(command, **options) as second:
            assert second.stdout.readline() == "asking\n"
            if first_ends == "by a kill":
                first.kill()
            first.communicate("\n")
            printed = second.communicate("\n")[0]
    assert printed == (
        f"filling\n{second.pid} last\n" if first_ends == "by a kill" else f"{first.pid} last\n"
    )
