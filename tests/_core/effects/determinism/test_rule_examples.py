"""Danger: a maintainer trusts a rule in a docstring of ``determinism/``, and the code does something else."""

from __future__ import annotations

import ast
import logging
import re
import textwrap
import uuid
import warnings
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from effectlog import (
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    RunHeld,
    current_attempt,
    durable_task,
    effect,
    operation_id,
)
from effectlog._core.context import attempt_or_none, place
from effectlog._core.effects import determinism

PACKAGE = Path(determinism.__file__).parent
RULE = re.compile(r"^(\d)\. .*?::\n\n(.*?)(?:\n\n|\Z)", re.MULTILINE | re.DOTALL)
CLAIM = re.compile(r"^# (?:With (.*?): )?(Attempt 1 .*(?:\n# (?!With ).*)*)", re.MULTILINE)
DOCSTRINGS = {
    path.stem: ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    for path in sorted(PACKAGE.glob("*.py"))
}
EXAMPLES = {
    f"{module}-{number}": textwrap.dedent(example)
    for module, docstring in DOCSTRINGS.items()
    for number, example in RULE.findall(docstring)
}
CLAIMS = [
    pytest.param(example, options, claim.replace("\n#", ""), id=f"{name}-{options or 'default'}")
    for name, example in EXAMPLES.items()
    for options, claim in CLAIM.findall(example)
]


class Refused(Exception):
    pass


class Declined(Exception):
    pass


class Lost(TimeoutError):
    pass


class Program:
    """An example as a task, with the names that the package's docstring defines."""

    def __init__(self, example: str, options: str) -> None:
        self.events: dict[int, list[str]] = defaultdict(list)
        self.requests: Counter[str] = Counter()
        self.attempt = 0
        self.names = self._effects() | {
            **{kind.__name__: kind for kind in (Refused, Declined, Lost)},
            **{name: getattr(self, name) for name in ("begin", "attempt_to", "crash")},
        }
        exec(f"def body(card):\n    first = begin()\n{textwrap.indent(example, '    ')}\n", self.names)
        given = eval(f"dict({options})", {"Retry": Retry})
        self.card = given.pop("card", "visa")
        self.by_caller = "ignore" in given
        if not self.by_caller:
            given["retry"] = replace(given.get("retry", Retry()), delay=0)
        self.task = durable_task(key="order", name=uuid.uuid4().hex, **given)(self.names["body"])

    def _effects(self) -> dict[str, Any]:
        def declared() -> Any:
            usual = {"in_doubt": "resend", "not_applied": Refused, "final": Declined, "ignore": "errors"}
            return effect(lambda key, *_, **__: key, name=uuid.uuid4().hex, **usual)

        def read(key: str, *errors: type[Exception]) -> None:
            self.note(f"sends {place.get().key}")
            self.requests[key] += 1
            if self.requests[key] <= len(errors):
                raise errors[self.requests[key] - 1]

        def send(key: str, *errors: type[Exception], card: str = "") -> None:
            operation_id()
            read(key, *errors)

        return {"send": declared()(send), "read": declared()(read)}

    def begin(self) -> bool:
        self.attempt = current_attempt().number
        return self.attempt == 1

    def attempt_to(self, key: str, *errors: type[Exception], collect: list[Exception] | None = None) -> bool:
        try:
            self.names["send"](key, *errors)
        except Refused as error:
            if collect is not None:
                collect.append(error)
            return False
        return True

    def crash(self) -> None:
        if self.attempt == 1:
            attempt: Any = attempt_or_none()
            attempt.release_when_quiet()
            attempt.check_open()

    def note(self, event: str) -> None:
        self.events[self.attempt].append(event)

    async def call(self, log: EffectLog, card: str, verb: str) -> None:
        try:
            await log.run(self.task, card)
        except RunHeld:
            self.note("is held")
            if verb:
                (question,) = await log.list_questions()
                await getattr(log, verb)(question.run_id, question.effect_key, by="Ada")
                self.events[self.attempt][-1] += f". A person {verb}s"
                await log.run(self.task, card)

    async def run(self, log: EffectLog, *, verb: str) -> str:
        """Execute the run to its end, and say what happened as the examples do."""
        for card in ("visa", "amex") if self.by_caller else (self.card,):
            try:
                await self.call(log, card, verb)
            except RunFailed as failed:
                record = await (await log.get_run(failed.run_id)).record()
                error = record.error.type.rpartition(".")[2]
                if card == "amex" or not self.by_caller or error == "EffectConflict":
                    self.note(f"raises {error}")
                    break
        numbers = range(1, self.attempt + 1)
        return " ".join(f"Attempt {n} {', '.join(self.events[n]) or 'sends nothing'}." for n in numbers)


async def outcome(example: str, options: str, folder: Path, *, verb: str) -> str:
    program, logger = Program(example, options), logging.getLogger("effectlog")

    def note_logged(record: logging.LogRecord) -> bool:
        """A warning that a process has issued before is only logged."""
        if getattr(record, "code", None):
            program.note("warns")
        return True

    with warnings.catch_warnings():
        warnings.simplefilter("always", EffectLogWarning)
        warnings.showwarning = lambda *_, **__: program.note("warns")
        logger.addFilter(note_logged)
        try:
            async with EffectLog(folder / "store.db") as log:
                return await program.run(log, verb=verb)
        finally:
            logger.removeFilter(note_logged)


@pytest.mark.parametrize(("example", "options", "claim"), CLAIMS)
async def test_an_example_of_a_rule_does_what_its_comment_says(
    example: str, options: str, claim: str, tmp_path: Path
) -> None:
    verb = "".join(re.findall(r"A person (\w+)s\.", claim))
    assert await outcome(example, options, tmp_path, verb=verb) == claim


def test_the_rule_stands_once_and_names_each_module() -> None:
    assert {name.partition("-")[0] for name in EXAMPLES} == {"__init__", "tries"}
    assert [
        one for one in DOCSTRINGS.keys() - {"__init__"} if f"``{one}.py``" not in DOCSTRINGS["__init__"]
    ] == []


@pytest.mark.parametrize("module", ["__init__", "tries"])
def test_each_rule_of_determinism_has_a_short_example_with_a_claim(module: str) -> None:
    numbers = re.findall(r"^(\d+)\. ", DOCSTRINGS[module], re.MULTILINE)
    assert numbers == [str(number + 1) for number in range(len(numbers))] != []
    for example in (EXAMPLES[f"{module}-{number}"] for number in numbers):
        assert CLAIM.search(example)
        assert len([line for line in example.splitlines() if not line.startswith("#")]) <= 5
