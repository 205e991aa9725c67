"""Code that users copy follows the manual, uses nothing that Windows lacks, and has its packages listed.

A sync effect in an async task blocks the worker's other runs. An effect that builds its client lengthens the
time in which a kill leaves a doubt.
"""

from __future__ import annotations

import ast
import re
import shlex
import sys
from pathlib import Path

import pytest
from support.manual import PAGES, read_page
from support.snippets import code_blocks

ROOT = Path(__file__).parents[2]
CODE = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in sorted((ROOT / "examples").rglob("*.py"))
}
PAPERS = {
    path.name: "\n".join([*code_blocks(text, "python"), *code_blocks(text, "py")])
    for path in [ROOT / "README.md", ROOT / "effectlog" / "llms.txt", *PAGES]
    if (text := path.read_text(encoding="utf-8"))
}
CLIENTS = re.compile(r"(Client|Session|\bclient)$")
Function = ast.FunctionDef | ast.AsyncFunctionDef


def decorated(tree: ast.AST, name: str) -> list[Function]:
    return [
        node
        for node in ast.walk(tree)
        if isinstance(node, Function)
        and any(re.match(rf"{name}\b", ast.unparse(decorator)) for decorator in node.decorator_list)
    ]


def calls(function: Function) -> list[str]:
    return [ast.unparse(node.func) for node in ast.walk(function) if isinstance(node, ast.Call)]


def harm(code: str) -> list[str]:
    tree = ast.parse(code)
    effects = decorated(tree, "effect")
    blocking = {effect.name for effect in effects if isinstance(effect, ast.FunctionDef)}
    tasks = [task for task in decorated(tree, "durable_task") if isinstance(task, ast.AsyncFunctionDef)]
    blocked = [f"{task.name} calls {name}" for task in tasks for name in calls(task) if name in blocking]
    built = [
        f"{effect.name} builds {name}"
        for effect in effects
        for name in calls(effect)
        if CLIENTS.search(name)
        and name != "client"  # A function of that name that keeps one is what is meant.
    ]
    return blocked + built


@pytest.mark.parametrize("where", [*CODE, *PAPERS])
def test_no_effect_blocks_the_loop_or_builds_its_client(where: str) -> None:
    assert harm({**CODE, **PAPERS}[where]) == []


def test_a_blocking_effect_and_a_built_client_are_found() -> None:
    code = """
@effect(key="a")
def sends():
    with httpx.Client() as client:
        client.post()

@effect(key="b")
async def awaited():
    boto3.client("ses")

@durable_task
async def task():
    sends()
    await asyncio.to_thread(sends)
    await awaited()
"""
    assert harm(code) == [
        "task calls sends",
        "sends builds httpx.Client",
        "awaited builds boto3.client",
    ]
    assert sum(code.count("@effect") for code in [*CODE.values(), *PAPERS.values()]) > 10


def held_by_an_outage(code: str) -> list[str]:
    calls = (node for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Call))
    effects = [ast.unparse(call) for call in calls if ast.unparse(call.func) == "effect"]
    return [one for one in effects if "in_doubt='hold'" in one and "not_applied=" not in one]


@pytest.mark.parametrize("where", [*CODE, *PAPERS])
def test_no_effect_waits_for_a_person_after_a_refused_connection(where: str) -> None:
    planted = '\n@effect(key="planted", in_doubt="hold")\ndef mail(): ...'
    assert held_by_an_outage({**CODE, **PAPERS}[where] + planted) == [
        "effect(key='planted', in_doubt='hold')"
    ]


PACED = ("examples/local_model.py", "examples/support_chat.py")
"""Each has one sleep, which sets a pace: of the tokens, and of the polls for them."""


@pytest.mark.parametrize("where", CODE)
def test_an_example_names_its_keys_and_policies_and_never_sleeps(where: str) -> None:
    tree = ast.parse(CODE[where])
    notifiers = re.findall(r"on_held=(\w+)", CODE[where])  # effectlog keys their runs, and a schedule's.
    for name, option in {"durable_task": "key=|every=", "effect": "in_doubt=|destination="}.items():
        for function in decorated(tree, name):
            (decorator,) = (one for one in map(ast.unparse, function.decorator_list) if one.startswith(name))
            assert re.search(option, decorator) or function.name in notifiers, function.name
    assert len(re.findall(r"\b(?:time|asyncio)\.sleep\b", CODE[where])) == (where in PACED)


def imports(code: str) -> set[str]:
    return {
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }


def names(code: str) -> set[str]:
    """Return the code's imports, dotted names and keyword arguments."""
    nodes = ast.walk(ast.parse(code))
    return imports(code) | {ast.unparse(one) for one in nodes if isinstance(one, ast.Attribute | ast.keyword)}


NOT_PORTABLE = re.compile(
    r"(signal|fcntl|grp|pty|pwd|resource|termios|tty)(\.|$)"
    r"|os\.(?!(environ|_exit|getpid|path)\b)"  # Much of `os` is missing, so this lists what is allowed.
    r"|.*\.(send_signal|add_signal_handler|add_reader|AF_UNIX|SO_REUSEPORT|tzset)$"
    r"|(pass_fds|preexec_fn|process_group|start_new_session)="
)


@pytest.mark.parametrize("where", CODE)
def test_an_example_uses_nothing_that_windows_lacks(where: str) -> None:
    assert list(filter(NOT_PORTABLE.match, names(CODE[where]))) == []


@pytest.mark.parametrize(
    "code", ["from signal import SIGKILL", "os.fork()", "child.send_signal(19)", "Popen(it, pass_fds=[3])"]
)
def test_a_call_that_windows_lacks_is_found(code: str) -> None:
    assert any(map(NOT_PORTABLE.match, names(code)))


PROVIDED_BY = {
    "effectlog.ui": ".[ui]",
    "effectlog.web": ".[web]",
    "effectlog.agents.pydantic_ai": ".[pydantic-ai]",
    "effectlog": ".",
    "pydantic_ai": ".[pydantic-ai]",
    "opentelemetry.trace": ".",
    "opentelemetry.sdk": "opentelemetry-sdk",
    "opentelemetry.proto": "opentelemetry-exporter-otlp-proto-http",
    "opentelemetry.exporter.otlp.proto.http": "opentelemetry-exporter-otlp-proto-http",
}
"""What pip must install for a module, where that isn't the module's name. The first match counts."""


def packages(files: set[Path]) -> set[str]:
    needed = {
        next((PROVIDED_BY[start] for start in PROVIDED_BY if name.startswith(start)), name.split(".")[0])
        for file in files
        for name in imports(file.read_text(encoding="utf-8"))
    }
    return needed - sys.stdlib_module_names - {file.stem for file in files}


def test_the_page_installs_exactly_what_each_example_imports() -> None:
    page, listed = read_page("guides/examples.md"), set()
    for row, arguments in re.findall(r"^(\|.*)`pip install -e (.*)` \|$", page, re.MULTILINE):
        places = [ROOT / link for link in re.findall(r"\(\.\./\.\./(examples/.*?)\)", row)]
        files = {file for place in places for file in (place.glob("*.py") if place.is_dir() else [place])}
        assert {".", *shlex.split(arguments)} == {".", *packages(files)}, row
        listed |= files
    assert listed == {ROOT / name for name in CODE}
