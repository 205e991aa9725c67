"""What the page "Develop and debug" says of pdb, pytest's debugger and notebooks holds with those tools."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from jupyter_client.manager import KernelManager
from support.manual import read_page
from support.snippets import code_blocks
from support.terminal import Terminal

from effectlog._core.execution import execute_attempt

pytestmark = pytest.mark.slow

PAGE = read_page("guides/debugging.md")
SHOP, *_, OPEN, CALL, REOPEN = code_blocks(PAGE, "py")
PAY = ("shop.py", "A-1", "2")


@pytest.fixture
def python(tmp_path):
    def run(*arguments, before_charge="pass", typed=""):
        shop = SHOP.replace(', retry="caller"', "").replace(
            "    charge(", f"    {before_charge}\n    charge("
        )
        (tmp_path / "shop.py").write_text(shop)
        command = [sys.executable, "-B", *arguments]
        return subprocess.run(command, cwd=tmp_path, input=typed, capture_output=True, text=True, check=False)

    return run


def test_a_script_that_exits_keeps_its_status(python):
    done = python(*PAY, before_charge="print('begun'); sys.exit(3)")
    assert (done.returncode, done.stdout, done.stderr) == (3, "begun\n", "")


def test_the_profiler_sees_the_task_and_its_effect(python):
    shown = python("-m", "cProfile", *PAY).stdout
    assert {*re.findall(r"shop\.py:\d+\((\w+)\)", shown)} >= {"pay", "charge"}


def test_pdbs_quit_stops_before_the_charge_and_a_retry_makes_it(python, tmp_path):
    done = python(*PAY, before_charge="breakpoint()", typed="quit\ny\n" + "continue\n" * 3)
    assert (done.stdout.count("(Pdb)"), "charging" in done.stdout) == (1, False)
    Terminal(tmp_path, str(tmp_path / "dev.db"))("retry", "--key", "order:A-1")
    assert python(*PAY).stdout == "charging 1200\n600 cents each\n"


def test_a_quit_after_stepping_out_of_the_task_ends_the_script(python):
    lines = Path(execute_attempt.__file__).read_text().splitlines()
    line = next(at for at, text in enumerate(lines, 1) if "call_soon_threadsafe(settle, value" in text)
    typed = f"break {execute_attempt.__file__}:{line}\ncontinue\nquit\ny\n"
    done = python(*PAY, before_charge="breakpoint()", typed=typed)
    assert (done.returncode, "call_soon_threadsafe" in done.stdout) == (1, True)


def test_a_quit_under_pytest_ends_the_tests(python, tmp_path):
    (tmp_path / "test_shop.py").write_text("import shop\ndef test_pay(effect_log): shop.pay('A-1', 2)")
    done = python("-m", "pytest", before_charge="breakpoint()", typed="quit\ny\n" + "continue\n" * 3)
    assert (done.stdout.count("(Pdb)"), done.returncode) == (1, pytest.ExitCode.INTERRUPTED)


def test_pdbs_break_misses_a_task(python):
    line = SHOP.splitlines().index('    print("charging", cents)') + 1
    done = python("-m", "pdb", *PAY, typed=f"break {line}\ncontinue\n")
    assert "charging 1200" in done.stdout
    assert '-> print("charging"' not in done.stdout


def test_no_command_advises_freeing_the_key_of_a_paid_order(python, tmp_path):
    terminal, key = Terminal(tmp_path, str(tmp_path / "dev.db")), ("--key", "order:A-1")
    python(*PAY)
    assert "erase" not in terminal("retry", *key).err
    assert "a later call with one raises RunPurged" in terminal("erase", *key).err
    assert "keep-keys" not in terminal("erase", *key, "--yes").err
    assert re.search("RunPurged: .*use an empty store", python(*PAY).stderr)


def test_the_cells_charge_once_until_the_log_is_reopened(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    manager = KernelManager()
    manager.start_kernel(cwd=str(tmp_path))
    client = manager.client()
    client.start_channels()

    def charges(cell):
        shown = []
        reply = client.execute_interactive(cell, timeout=60, output_hook=shown.append)["content"]
        assert reply["status"] == "ok", reply
        return "".join(one["content"].get("text", "") for one in shown).count("charging")

    try:
        client.wait_for_ready(60)
        assert [charges(cell) for cell in (OPEN, CALL, CALL, REOPEN, CALL)] == [0, 1, 0, 0, 1]
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
