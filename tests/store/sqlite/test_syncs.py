"""Danger: an effect is called before its *started* record is on the disk, or a commit syncs twice."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import asyncio, os, sys
from effectlog import EffectLog, durable_task, effect

def say(text):
    os.write(1, text.encode())

@effect(key="key-{number}.")
async def send(number: int) -> None:
    say(f"call key-{number}.")

@durable_task
async def sends(first: int, count: int) -> None:
    for number in range(first, first + count):
        await send(number)

async def main():
    async with EffectLog(sys.argv[1]) as log:
        say(f"commits {log._runtime.engine.commits}")
        await log.run(sends, 0, 10)
        say(f"commits {log._runtime.engine.commits}")
        runs = await log.enqueue_many(sends, [(number, 1) for number in range(10, 50)])
        async with log.worker(concurrency=40):
            await asyncio.gather(*(run.result() for run in runs))
        say(f"commits {log._runtime.engine.commits}")

asyncio.run(main())
"""
SYNC = re.compile(r"\bf(?:data)?sync\(\d+<.*-wal>\)")
WRITE = re.compile(r"\bpwrite64\(\d+<.*-wal>")


def _system_calls(folder: Path) -> str:
    """Run the program, and return its successful system calls in the order in which they returned."""
    trace = folder / "trace"
    strace = ["strace", "-fyz", "-s4096", "--seccomp-bpf", "-o", str(trace)]
    strace += ["-e", "trace=fsync,fdatasync,pwrite64,write"]
    if not shutil.which("strace") or subprocess.run([*strace, "true"], check=False).returncode:
        pytest.skip("needs strace, and permission to trace a child process")
    (folder / "program.py").write_text(PROGRAM, encoding="utf-8")
    subprocess.run([*strace, sys.executable, "program.py", "log.db"], cwd=folder, check=True, timeout=60)
    return trace.read_text(encoding="utf-8")


@pytest.mark.slow
def test_each_commit_is_synced_once_and_before_the_effect_is_called(tmp_path: Path) -> None:
    _, before, in_sequence, after, side_by_side, _, _ = re.split(r'"commits (\d+)"', _system_calls(tmp_path))
    written: set[str] = set()
    synced: set[str] = set()
    calls = 0
    for line in (in_sequence + side_by_side).splitlines():
        if WRITE.search(line):
            written.update(re.findall(r"key-\d+\.", line))
        elif SYNC.search(line):
            synced |= written
        elif call := re.search(r'"call (key-\d+\.)"', line):
            assert call[1] in synced
            calls += 1
    assert calls == 50
    assert len(SYNC.findall(in_sequence)) == int(after) - int(before) > 10
