"""Danger: a name, keyword, command, flag or field is gone, though the last release's manual offers it."""

from __future__ import annotations

import ast
import inspect
import json
import os
import pkgutil
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_overloads

import pytest
import yaml
from released.breaks import BREAKS, unlisted
from released.face.command_line import commands, variables
from released.face.narrower import narrower
from support import ROOT
from support.manual import read_page
from support.public_names import fixtures
from support.released_builds import LATEST, laid_out, manual_of
from support.snippets import code_blocks

pytestmark = pytest.mark.history


def record(name: str) -> dict[str, Any]:
    """The manual leaves flags to ``--help`` and fields to ``--json``. The release has recorded both."""
    path = f"tests/released/face/{name}.yaml"
    return yaml.safe_load((laid_out(LATEST, path) / path).read_text(encoding="utf-8"))


def find(path: str) -> Any:
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return None


def shown_call(signature: str) -> str:
    """Return the parameters of a signature in the API reference, without types and default values."""
    function = ast.parse(f"def f{signature[signature.index('(') :]}: ...").body[0]
    for node in ast.walk(taken := function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    taken.defaults = [ast.Constant(0) for _ in taken.defaults]
    taken.kw_defaults = [default and ast.Constant(0) for default in taken.kw_defaults]
    return f"{'async ' * signature.startswith('async ')}({ast.unparse(taken)})"


def call_of(function: Any) -> str:
    """Return the same for this build. Of a decorator, its last overload has the options."""
    shown = [function, *get_overloads(function)][-1] if function in DECORATORS else function
    parameters = [
        one.replace(annotation=one.empty, default=one.default if one.default is one.empty else 0)
        for one in inspect.signature(shown).parameters.values()
        if one.name != "self"
    ]
    return f"{'async ' * inspect.iscoroutinefunction(function)}{inspect.Signature(parameters)}"


DECORATORS = [find(f"effectlog.{name}") for name in ("durable_task", "effect", "signal")]


def has_member(cls: type, name: str) -> bool:
    """An attribute may be only declared, or set by a method."""
    ours = [base for base in cls.__mro__ if base.__module__.startswith("effectlog")]
    methods = [one for base in ours for one in vars(base).values() if inspect.isfunction(one)]
    declared = any(name in inspect.get_annotations(base) for base in ours)
    return hasattr(cls, name) or declared or any(name in one.__code__.co_names for one in methods)


def lost_of_entry(entry: str) -> Iterator[str]:
    """Yield what this build lacks of one ``##`` section of the API reference."""
    if module := re.match(r"Constants of `(.+)`", entry):
        paths = (f"{module[1]}.{name}" for name in re.findall(r"(?m)^- `(\w+)`", entry))
        yield from (f"{path} is gone" for path in paths if find(path) is None)
        return
    if fixture := re.match(r"fixture `(\w+)`", entry):
        yield from narrower([fixture[1]], fixtures(), "fixtures")
        return
    own, *methods = entry.split("\n### ")
    signature = re.search(r"(?ms)^```py\n((?:class |async |@)?effectlog\..*?)\n```", own)[1].split("\n@")[-1]
    path = re.search(r"effectlog[\w.]+", signature)[0]
    if (found := find(path)) is None:
        yield f"{path} is gone"
        return
    if bases := re.fullmatch(r"class [\w.]+\(([\w, ]+)\)", signature):
        yield from narrower(bases[1].split(", "), [base.__name__ for base in found.__mro__], f"{path}: base")
    elif "(" in signature:
        yield from narrower(shown_call(signature), call_of(found), path)
    listed = "".join(re.findall(r"(?ms)^\*\*(?:Attributes|Members)\*\*\n\n.*?\n$|^These methods .*?\n$", own))
    names = re.findall(r"(?m)(?:^- |(?:, |: |^)\[)`([a-z_0-9]+|[A-Z_]+)`", listed)
    yield from (f"{path}.{name} is gone" for name in names if not has_member(found, name))
    for method in methods:
        name = re.match(r"`\w+\.(\w+)`", method)[1]
        now = {name: call_of(getattr(found, name))} if hasattr(found, name) else {}
        yield from narrower({name: shown_call(code_blocks(method, "py")[0].strip())}, now, path)


@pytest.mark.slow  # It imports every framework.
def test_each_name_of_the_api_reference_takes_its_keywords() -> None:
    pages = [text for path, text in manual_of(LATEST).items() if path.startswith("docs/reference/api/")]
    entries = [entry for page in pages for entry in page.split("\n## ")[1:]]
    assert len(entries) > 100
    assert unlisted(lost for entry in entries for lost in lost_of_entry(entry)) == []


@pytest.mark.parametrize(
    ("entry", "lost"),
    [
        ("`x`\n```py\neffectlog.x() -> None\n```", "effectlog.x is gone"),
        ("`effect`\n```py\n@effectlog.effect(*, key: str, x: int = 1)\n```", "effectlog.effect: x= is gone"),
        ("`Run`\n```py\nclass effectlog.Run\n```\n**Attributes**\n\n- `x`\n", "effectlog.Run.x is gone"),
        ("`Run`\n```py\nclass effectlog.Run\n```\n### `Run.x`\n```py\nx()\n```", "effectlog.Run: x is gone"),
        ("Constants of `effectlog.destinations`\n\n- `X`", "effectlog.destinations.X is gone"),
        ("fixture `x`", "fixtures: x is gone"),
    ],
)
def test_a_loss_is_found_in_each_kind_of_entry(entry: str, lost: str) -> None:
    assert list(lost_of_entry(entry)) == [lost]


@pytest.mark.slow
def test_each_import_of_a_page_finds_its_names() -> None:
    text = "".join(manual_of(LATEST).values())
    imports = re.findall(r"(?m)^ *from (effectlog[\w.]*) import (\w+(?:, \w+)*)", text)
    paths = {f"{module}.{name}" for module, names in imports for name in names.split(", ")}
    assert "effectlog.clients.failures.NOT_SENT" in paths
    assert unlisted(f"{path} is gone" for path in sorted(paths) if find(path) is None) == []


def test_each_command_takes_its_arguments_and_flags() -> None:
    findings = narrower(record("commands"), commands(), "effectlog")
    assert unlisted(one for one in findings if ": default " not in one) == []  # A default may change.


def test_each_extra_variable_and_django_setting_is_left() -> None:
    def settings(page: str) -> list[str]:
        return re.findall(r"(?m)^\| `(\w+)` \|", page)

    before = {part: record("package")[part] for part in ("extras", "variables")}
    before["EFFECTLOG"] = settings(manual_of(LATEST)["docs/reference/django_settings.md"])
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    now = {"extras": [*project["optional-dependencies"]], "variables": variables()}
    now["EFFECTLOG"] = settings(read_page("reference/django_settings.md"))
    assert unlisted(narrower(before, now)) == []


@pytest.mark.slow
def test_scripts_get_the_same_exit_statuses_fields_spans_and_metrics(tmp_path: Path) -> None:
    """In a process of its own, whose telemetry, logging and tasks are nobody else's."""
    command = [sys.executable, "-m", "released.face.running", tmp_path]
    paths = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=paths)
    assert done.returncode == 0, done.stderr
    before = record("at_work")
    del before["page"], before["commands"]["ui"]  # The dashboard's addresses are no promise.
    assert unlisted(narrower(before, json.loads(done.stdout))) == []


def test_each_break_has_its_upgrade_step() -> None:
    steps = " ".join(read_page("operations/upgrading.md").split())
    assert [words for words in BREAKS.values() if words not in steps] == []


@pytest.mark.parametrize(
    ("before", "now", "lost"),
    [
        ("(a, b=1)", "(a, b=2, c=2, *, d=3)", []),
        ("(a, b=1)", "(b=1, a=2)", ["a has another position", "b has another position"]),
        ("(a, b=1)", "(a, *, b=1)", ["b can't be given by position"]),
        ("(a, b=1)", "(a, c=1)", ["b has another position", "b= is gone"]),
        ("(a, b=1)", "(a, b)", ["b has to be given"]),
        ("(a)", "(a, *, c)", ["c has to be given"]),
        ("(a)", "(a, /)", ["a= is gone"]),
        ("(a, /)", "(x)", []),
        ("(a)", "(*args, **kwargs)", []),
        ("(*args, **kwargs)", "(a=1)", ["*args is gone", "**kwargs is gone"]),
        ("(a)", "async (a)", ["was not async, and is"]),
        (["pending", "held"], ["held", "new"], ["pending is gone"]),
        ({"status": 0, "object": ["id"]}, {"status": 1, "object": ["id", "new"]}, ["status was 0, and is 1"]),
    ],
)
def test_what_is_narrower_is_found(before: Any, now: Any, lost: list[str]) -> None:
    assert [text.removeprefix("x: ") for text in narrower({"x": before}, {"x": now})] == lost
