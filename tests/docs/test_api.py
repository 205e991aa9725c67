"""The API reference is current and complete, and ``help()`` tells a newcomer where to begin."""

from __future__ import annotations

import inspect
import pydoc
import re
import runpy
import textwrap
import typing
from importlib import import_module
from pathlib import Path

import pytest
from support.public_names import FOR_PROGRAMS, fixtures, offered
from support.snippets import code_blocks, run_snippet

import effectlog
import effectlog.testing

ROOT = Path(__file__).parents[2]
FILES = [ROOT / "docs/reference/api.md", *ROOT.glob("docs/reference/api/*.md")]
PAGES = {file: file.read_text(encoding="utf-8") for file in FILES}
PAGE = "".join(PAGES.values())
NOT_FOR_USERS = {
    "BlockingWithin.blocking",
    "Retry.checked",
    "Within.blocking",
    *(f"DestinationServer.{n}" for n in ("daemon_threads", "handle_error", "request_queue_size")),
    "DestinationServer.server_bind",
}
"""Members without an underscore that only effectlog or a base class uses."""
INSIDE = {
    "abandon",
    "apply",
    "inherited",
    "on_move",
    "options",
    "read",
    "run_service",
    "spec",
    "with_call_options",
}
"""The same, in any class."""
OPAQUE = ("effectlog.agents", "effectlog.clients", "effectlog.store")
"""Only another library or effectlog itself calls the methods of their classes."""


@pytest.mark.slow
def test_the_page_is_current() -> None:
    current = runpy.run_path(str(ROOT / "docs" / "make_api.py"))["render"]() == PAGES
    assert current, "the API reference is stale: run `.venv/bin/python docs/make_api.py`"


def entries() -> dict[str, str]:
    """The page's text for each import path that it shows."""
    found = {}
    for entry in PAGE.split("\n## ")[1:]:
        if constants := re.match(r"Constants of `(.+)`", entry):
            found |= {f"{constants[1]}.{name}": entry for name in re.findall(r"(?m)^- `(\w+)`", entry)}
        elif path := re.search(r"```py\n(?:class |async |@)?(effectlog[\w.]+)", entry):
            found[path[1]] = entry
    return found


@pytest.mark.slow  # It imports every framework.
def test_no_public_name_is_missing_and_each_path_can_be_imported() -> None:
    shown = {}
    for path, entry in entries().items():
        module, _, name = path.rpartition(".")
        shown[name, id(getattr(import_module(module), name))] = entry
    public = {
        (name, id(value)): value for names in offered(FOR_PROGRAMS).values() for name, value in names.items()
    }
    assert sorted(name for name, _ in public.keys() ^ shown.keys()) == []

    missing = set()
    for (name, _), cls in public.items():
        if inspect.isclass(cls) and not cls.__module__.startswith(OPAQUE):
            ours = [base for base in cls.__mro__ if str(base.__module__).partition(".")[0] == "effectlog"]
            bases = [shown.get((base.__name__, id(base)), "") for base in ours]
            members = {one for base in ours for one in (*inspect.get_annotations(base), *vars(base))}
            for written in members - INSIDE:
                listed = rf"(?m)^### `\w+\.{written}`|^- `{written}`|\[`{written}`\]|[ (]{written}: "
                if not written.startswith("_") and not re.search(listed, "".join(bases)):
                    missing.add(f"{name}.{written}")
    assert missing == NOT_FOR_USERS


def test_the_page_has_every_fixture() -> None:
    assert sorted(re.findall(r"(?m)^## fixture `(\w+)`", PAGE)) == fixtures()


def test_the_page_shows_no_private_name_and_no_bare_signature() -> None:
    signatures = "".join(code_blocks(PAGE, "py"))
    assert re.findall(r"\b_\w+", signatures) == []
    assert re.findall(r"(?m)^##+ (.*)\n\n```py\n[^`]*```\n\n(?:#|\*\*)", PAGE) == []


def test_no_two_headings_share_an_anchor() -> None:
    anchors = [re.sub(r"[^\w ]", "", title.lower()) for title in re.findall(r"(?m)^#+ (.*)", PAGE)]
    assert len(anchors) == len(set(anchors))


def blocks(module: object) -> list[str]:
    """The indented blocks of a module's docstring."""
    return [
        textwrap.dedent(block) for block in re.findall(r"::\n\n((?:    .*\n|\n)+)", module.__doc__ + "\n")
    ]


def test_help_begins_with_an_example() -> None:
    lines = pydoc.render_doc(effectlog, renderer=pydoc.plaintext).splitlines()
    assert "help(effectlog.EffectLog)" in "\n".join(lines[:25])
    assert {*effectlog.__all__} <= {*dir(effectlog)}


@pytest.mark.slow
def test_each_decorators_help_opens_with_an_example_and_the_two_make_a_program(tmp_path: Path) -> None:
    examples = [
        textwrap.dedent(re.match(r".*\n\nFor example::\n\n((?:    .*\n|\n)+)", inspect.getdoc(decorator))[1])
        for decorator in (effectlog.effect, effectlog.durable_task)
    ]
    imports = """
from effectlog import EffectLog, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import STRIPE
"""
    program = "".join(examples).replace("...", "print('sent'); return operation_id()")
    done = run_snippet(f"{imports}{program}with EffectLog('shop.db'): pay('A', 1); pay('A', 1)", tmp_path)
    assert (done.stdout, done.stderr) == ("sent\nsent\n", "")


EVERYDAY = {
    "durable_task": ["key", "retry", "name", "ignore", "on_divergence"],
    "effect": ["key", "destination", "in_doubt", "not_applied", "final"],
}
"""The options that the manual and the examples use most."""


def option_groups(name: str) -> dict[str, list[str]]:
    """The options under each heading of a decorator's docstring."""
    text = inspect.getdoc(getattr(effectlog, name))
    groups = re.findall(r"(?m)^(.*[Oo]ptions.*):\n((?:    .*\n)+)", text)
    return {title: re.findall(r"(?m)^    (\w+): ", items) for title, items in groups}


@pytest.mark.parametrize("name", EVERYDAY)
def test_a_decorators_help_documents_each_option_once_and_the_everyday_ones_first(name: str) -> None:
    decorator, groups = getattr(effectlog, name), option_groups(name)
    with_options = [decorator, *typing.get_overloads(decorator)][-1]
    documented = [option for options in groups.values() for option in options]
    assert sorted(documented) == sorted(inspect.signature(with_options).parameters)
    assert next(iter(groups.items())) == ("Everyday options", EVERYDAY[name])


@pytest.mark.parametrize("name", EVERYDAY)
def test_a_decorators_page_has_the_groups_of_its_help_before_its_signature(name: str) -> None:
    before, _ = entries()[f"effectlog.{name}"].split(f"```py\n@effectlog.{name}")
    lists = re.findall(r"(?m)^\*\*(.*[Oo]ptions.*)\*\*\n\n((?:.+\n)+)", before)
    shown = [(title, re.findall(r"(?m)^- `(\w+)`: ", items)) for title, items in lists]
    assert shown
    assert shown == list(option_groups(name).items())


def test_the_names_that_help_lists_exist() -> None:
    _, names, modules = blocks(effectlog)
    listed = {name for row in names.strip().splitlines() for name in row.partition(";")[0].split()[1:]}
    assert {name.rstrip(",") for name in listed} <= {*effectlog.__all__, "carry", "caused_by"}
    public = {path.split(".")[1] for path in FOR_PROGRAMS if "." in path}
    assert {*re.findall(r"(?m)^\w+", modules)} == public - {"log", "sync"}  # Only return types.


def test_help_names_the_fixtures_of_the_plugin() -> None:
    listed, _ = blocks(effectlog.testing)
    assert sorted(re.findall(r"(?m)^\w+", listed)) == fixtures()


@pytest.mark.slow
def test_the_examples_in_help_run(tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text(blocks(effectlog)[0] + blocks(effectlog.testing)[1])
    (tmp_path / "pytest.ini").touch()
    options = ["-p", "effectlog.testing.plugin", "--disable-plugin-autoload", "test_shop.py"]
    done = run_snippet(f"import pytest\nraise SystemExit(pytest.main({options}))", tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
