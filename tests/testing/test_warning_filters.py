"""Danger: a user makes warnings errors, and the test passes all the same, or the run goes another way."""

from __future__ import annotations

import os
import pickle
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
from support import ROOT
from support.manual import read_page
from support.shared_folders import made_once
from support.snippets import code_blocks

from effectlog import Destination, EffectLog, EffectLogWarning, durable_task, effect
from effectlog.testing import crash_matrix

(ADVISED,) = code_blocks(read_page("reference/warnings.md"), "toml")
SHOP = """
import threading
from effectlog import Destination, durable_task, effect

sent = []

@effect(key="pay", destination=Destination("bank", key_field="Idempotency-Key"))
def pay():
    sent.append("pay")

@effect(key="mail")
def mail():
    sent.append("mail")
    return False

@durable_task(key="{order}", retry="caller")
def without_key(order):
    pay()
    return "done"

@durable_task(key="{order}", retry="caller")
def false(order):
    return mail()

@durable_task(key="{order}", retry="caller")
def twice(order):
    mail(), mail()
    return "done"

@durable_task(key="{order}", retry="caller")
def on_a_thread(order):
    (thread := threading.Thread(target=mail)).start()
    thread.join()
    return "done"
"""
TESTS = """
import unittest
import pytest
import shop

@pytest.fixture
def pays_afterwards(effect_log):
    yield
    shop.without_key("A")

@pytest.mark.parametrize("again", [1, 2])
def test_mistake(effect_log, again):
    assert shop.without_key("A") == "done"
    print("the test has reached its end")

def test_innocent(effect_log): ...

def test_silenced(effect_log):
    shop.false("A")

def test_expected(effect_log):
    with pytest.warns(Warning, match="no-key"):
        shop.without_key("A")

def test_teardown(pays_afterwards): ...

def test_matrix(crash_matrix):
    assert crash_matrix(shop.twice, "A", faults=()).warnings

@pytest.mark.usefixtures("effect_log")
class TestClass(unittest.TestCase):
    def test_unittest(self):
        shop.without_key("A")
"""
AT_IMPORT = """
import effectlog, shop
with effectlog.EffectLog("import.db"):
    shop.without_key("A")
"""
SCRIPT = """
import logging, sys, warnings, effectlog, shop
warnings.simplefilter(sys.argv[2], effectlog.EffectLogWarning)
if "logging" in sys.argv:
    logging.basicConfig()
if "filtered" in sys.argv:
    logging.root.handlers[0].addFilter(logging.Filter("shop"))
with effectlog.EffectLog(sys.argv[2] + ".db") as log:
    result = getattr(shop, sys.argv[1])("A")
    print(result, shop.sent, [(run.state, len(run.attempts)) for run in log.sync.list_runs()])
"""


def python(folder: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    (folder / "shop.py").write_text(SHOP)
    command, env = [sys.executable, *arguments], os.environ | environment
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


def install_old_pytest(folder: Path) -> None:
    """An early release that works on Python 3.15, with a pluggy that lacks ``wrapper=``."""
    install = ["pip", "install", "--quiet", f"--target={folder}", "pytest==7.3.2", "pluggy==0.13.1"]
    subprocess.run([sys.executable, "-m", *install], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["installed", "old"])
def test_the_pages_filters_fail_each_test_with_a_mistake_and_no_other(tmp_path: Path, release: str) -> None:
    (tmp_path / "test_at_import.py").write_text(AT_IMPORT)
    (tmp_path / "pyproject.toml").write_text(ADVISED)
    (tmp_path / "test_shop.py").write_text(TESTS)
    old = [str(made_once("old-pytest", install_old_pytest))] if release == "old" else []
    path = os.pathsep.join([*old, str(ROOT)])
    options = ["-m", "pytest", "-p", "effectlog.testing.plugin", "-rfE", "--continue-on-collection-errors"]
    shown = python(tmp_path, *options, PYTHONPATH=path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1").stdout
    assert ("pytest-7.3.2" in shown) == (release == "old")
    assert sorted(re.findall(r"(?m)^(FAILED|ERROR) (?:\S*::)?(\S+)", shown)) == [
        ("ERROR", "test_at_import.py"),
        ("ERROR", "test_teardown"),
        ("FAILED", "test_mistake[1]"),
        ("FAILED", "test_mistake[2]"),
        ("FAILED", "test_unittest"),
    ], shown
    assert "3 failed, 5 passed, 2 errors" in shown
    assert shown.count("\nthe test has reached its end") == 2
    assert re.search(r"(?m)^E .*EffectLogWarning: effect shop\.pay .*\[no-key\]$", shown)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "code"),
    [
        ("without_key", "no-key"),
        ("twice", "key-reused"),
        ("on_a_thread", "outside-task"),
    ],
)
def test_a_script_prints_the_warning_and_its_run_goes_the_same_way(
    tmp_path: Path, task: str, code: str
) -> None:
    usual, strict = (python(tmp_path, "-c", SCRIPT, task, action) for action in ("ignore", "error"))
    assert (usual.stdout[:4], usual.stderr) == ("done", "")
    assert (strict.stdout, strict.returncode) == (usual.stdout, 0)
    assert len(re.findall(rf"(?m)\.py:\d+: EffectLogWarning: .* \[{code}\]$", strict.stderr)) == 1


@pytest.mark.slow
def test_a_script_that_logs_to_its_terminal_shows_the_warning_once(tmp_path: Path) -> None:
    (line,) = python(tmp_path, "-c", SCRIPT, "without_key", "error", "logging").stderr.splitlines()
    assert re.fullmatch(r"WARNING:effectlog:effectlog: effect shop\.pay .*\[no-key\]", line)


@pytest.mark.slow
def test_a_script_whose_handler_drops_our_lines_prints_the_warning(tmp_path: Path) -> None:
    done = python(tmp_path, "-c", SCRIPT, "without_key", "error", "logging", "filtered")
    assert done.stderr.count("[no-key]") == 1


def test_a_call_outside_a_run_raises_its_warning(effect_log: EffectLog) -> None:
    with pytest.raises(EffectLogWarning, match=r"\[unknown-task\]$") as raised:
        effect_log.sync.list_runs(task="no such task")
    assert pickle.loads(pickle.dumps(raised.value)).code == "unknown-task"


@effect(key="pay", destination=Destination("tests/bank", key_field="Idempotency-Key"))
def pays_without_key() -> None: ...


@durable_task
def pays() -> None:
    pays_without_key()


def test_the_matrix_lists_a_warning_once_and_leaves_it_to_later_code(effect_log: EffectLog) -> None:
    for _ in range(2):
        report = crash_matrix(pays, faults=())
        (warning,) = report.warnings
        assert warning.endswith("[no-key] [without a fault]")
        assert report.ok
        assert f"warning: {warning}" in str(report)
    with pytest.warns(EffectLogWarning) as caught:
        effect_log.sync.run(pays)
    assert [one.message.code for one in caught] == ["no-key"]


@effect(key="pay_2", destination=Destination("tests/bank", key_field="Idempotency-Key"))
def pays_without_key2() -> None: ...


@durable_task
def pays_twice() -> None:
    pays_without_key()
    pays_without_key2()


def test_the_matrix_keeps_the_warnings_of_two_effects_apart(effect_log: EffectLog) -> None:
    report = crash_matrix(pays_twice, faults=())
    assert [re.findall(r"\[(.*?)\]", one)[0] for one in report.warnings] == ["no-key"] * 2


@effect(key="mail", in_doubt="hold")
def mails() -> None: ...


@durable_task
def mails_twice() -> None:
    mails()
    mails()
    warnings.warn("the application's own", UserWarning, stacklevel=1)


def test_the_matrix_merges_a_warning_of_many_rounds_and_passes_others_on() -> None:
    with pytest.warns(UserWarning, match="the application's own") as caught:
        report = crash_matrix(mails_twice, faults=("crash",))
    assert {one.category for one in caught} == {UserWarning}
    assert sum(bool(result.warnings) for result in report.results) > 1
    assert (len(report.warnings), report.ok) == (1, True)
