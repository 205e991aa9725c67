"""Danger: a reader follows the agents' page step by step, and it doesn't do what the page says."""

import importlib.util
import sqlite3
import sys
from contextlib import closing

import pytest
from support.manual import read_page
from support.reader import surprises
from support.scripted_agents import scripted, twice
from support.snippets import code_blocks, snippets

from effectlog import effect
from effectlog.clients.failures import NOT_SENT
from effectlog.testing import crash_matrix

PAGE = read_page("guides/agents.md")
IBAN = "DE02120300000000202051"
RESOLVED = """
```console
$ effectlog resolve --store helpdesk.db --key ticket:1 refund:a --applied-text refunded --by me
refund:a: applied; run … is pending
…
$ python helpdesk.py
{"refund":"refunded"}
```
"""


def program(word):
    (code,) = (code for _, code in snippets(PAGE) if word in code)
    return code


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["pydantic_ai", "langchain"])
def test_the_crash_goes_as_the_page_says(framework, tmp_path):
    pytest.importorskip(framework)
    (tmp_path / "helpdesk.py").write_text(program(f"effectlog.agents.{framework}"))
    section = PAGE.partition("\n## Crash it\n")[2].partition("\n## ")[0] + RESOLVED
    if framework == "langchain":  # Its model repeats the bare result.
        section = section.replace('{"refund":"refunded"}', "refunded")
    assert "$ CRASH=1 python " in section
    assert list(surprises(section.replace("python ", "python -W error "), tmp_path)) == []


@pytest.fixture(scope="session")  # A worker may return to this module, and a task is declared only once.
def budget(tmp_path_factory):
    path = tmp_path_factory.mktemp("budget") / "budget_of_the_page.py"
    path.write_text(program("OverBudget"))
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def left(path):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute("SELECT cents FROM budget").fetchone()[0]


async def test_the_model_hears_that_the_budget_is_used_up(kind, log, budget, tmp_path):
    budget.create_budget(tmp_path / "runs.db")
    calls = [("transfer", {"iban": IBAN, "cents": cents}) for cents in (4000, 4000, 4000, -5000)]
    agent = scripted(kind, calls).build([budget.transfer])
    await log.run(twice, "pay them all")
    assert left(tmp_path / "runs.db") == 2000
    assert agent.results.count(("failed", "The budget doesn't cover this amount.")) == 1


def test_no_crash_books_an_amount_twice_or_loses_the_booking(budget):
    found, paths = [], []

    def setup(path):
        found.extend(left(earlier) for earlier in paths[-1:])
        paths.append(path)
        budget.create_budget(path)

    crash_matrix(budget.transfer, IBAN, 6000, setup=setup, faults=("crash",)).raise_if_unsafe()
    assert len(found) > 8
    assert set(found) == {4000}


def test_the_rules_for_tools_are_accepted():
    capability = pytest.importorskip("effectlog.agents.pydantic_ai", exc_type=ImportError).EffectlogDurability
    (fragment,) = code_blocks(PAGE, "py")
    imported = {"EffectlogDurability": capability, "effect": effect, "NOT_SENT": NOT_SENT}
    assert isinstance(eval(fragment, imported), capability)
