"""The commands ``questions``, ``approve`` and ``reject``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import click

from effectlog._base.model import QuestionRecord, RunState
from effectlog._base.printable import counted, effect_command, moment, one_line, printable, shell_word, shown
from effectlog._tools.operator.alike import alike, approve_each, is_undeclared
from effectlog._tools.operator.formats import ago
from effectlog._tools.operator.run_keys import run_keys
from effectlog.cli.command import Invocation, command
from effectlog.cli.json_output import dumps
from effectlog.cli.options import after_option, id_value, limit_option
from effectlog.cli.output import Failure, echo
from effectlog.cli.run_name import RunName, run_options
from effectlog.log import EffectLog


@command
@limit_option("questions")
@after_option
def questions(cli: Invocation, limit: int, after: str | None) -> None:
    """List open approval questions across all runs, oldest first, with commands to answer them."""

    async def look(log: EffectLog) -> tuple[list[QuestionRecord], dict[str, str]]:
        found = await log.list_questions(limit=limit, after=after)
        return found, await run_keys(log.run_service, (question.run_id for question in found))

    found, keys = cli.read(look)
    if cli.as_json:
        echo(dumps(found))
    else:
        option = cli.pasteable_store()
        blocks = ("\n".join(question_lines(question, option, keys)) for question in found)
        echo("\n\n".join(blocks) or "no open questions")
    if len(found) == limit:
        more = f"add --after {shell_word(found[-1].place)}"
        echo(f"{limit} questions shown; for later ones {more}", err=True)


def _answer_options(function: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--by", required=True, metavar="WHO", help="Your name; stored with the answer."),
        click.option(
            "--question",
            metavar="ID",
            callback=id_value,
            help="Id of the question that you read. Optional if the effect has had only one question.",
        ),
        run_options,
        click.argument("effect_key", metavar="EFFECT_KEY"),
        click.argument("run_id", metavar="RUN"),
    ):
        function = option(function)
    return function


@command
@click.option(
    "--all-alike",
    is_flag=True,
    help="Also approve each held run of the task that asks the same about another way. Never an approval=.",
)
@_answer_options
def approve(cli: Invocation, all_alike: bool, **given: Any) -> None:
    """Approve an effect exactly as its question describes it. A held run then resumes automatically."""
    if all_alike:
        _approve_alike(cli, **given)
    else:
        _answer(cli, "approve", **given)


def _approve_alike(cli: Invocation, run: RunName, effect_key: str, by: str, question: str | None) -> None:
    async def decide(log: EffectLog) -> tuple[str, RunState, int]:
        service = log.run_service
        stored = await service.stored(whole := await run.id(service))
        asked = [one for one in (await service.record_of(stored)).questions if one.effect_key == effect_key]
        named = max(asked, key=lambda one: one.number, default=None)
        if named is not None and not is_undeclared(stored, named):
            raise Failure(
                f"the question about {shown(effect_key)} may cover a declared approval=, which a person must read "
                "for each run, so nothing was approved; leave out --all-alike"
            )
        # This refuses a wrong or outdated question. After an interruption, it accepts the same answer again.
        state = await log.approve(whole, effect_key, by=by, question=question)
        return (
            whole,
            state,
            await approve_each(service, await alike(service, stored, named), by=by) if named else 0,
        )

    whole, state, others = cli.write(decide)
    data = {"run": whole, "effect": effect_key, "answer": "approved", "state": state, "alike": others}
    done = f"{one_line(effect_key)}: approved; run {whole} is {state}"
    cli.report(data, f"{done}\n{counted(others, 'other question')} asked the same: approved")
    cli.advise(whole)


def _answer(cli: Invocation, verb: str, run: RunName, effect_key: str, **given: Any) -> None:
    async def decide(log: EffectLog) -> tuple[str, RunState]:
        whole = await run.id(log.run_service)
        return whole, await getattr(log, verb)(whole, effect_key, **given)

    whole, state = cli.write(decide)
    done = {"approve": "approved", "reject": "rejected"}[verb]
    data = {"run": whole, "effect": effect_key, "answer": done, "state": state}
    cli.report(data, f"{one_line(effect_key)}: {done}; run {whole} is {state}")
    cli.advise(whole)


@command
@click.option("--reason", metavar="TEXT", help="The reason for rejecting; stored and passed to the run.")
@_answer_options
def reject(cli: Invocation, **given: Any) -> None:
    """Reject an effect permanently. No request is sent, and the run receives your name and reason."""
    _answer(cli, "reject", **given)


def question_lines(
    question: QuestionRecord, store: str, keys: Mapping[str, str] | None = None
) -> Iterator[str]:
    """Yield the question's text, details and answer commands. ``store`` is their ``--store`` option.

    With ``keys``, which maps run ids to run keys, it names the run too.
    """
    yield f"TO APPROVE  {one_line(question.effect_key)}"
    if keys is not None:
        yield f"  run            {question.run_id}"
        if key := keys.get(question.run_id):
            yield f"  run key        {one_line(key)}"
    for line in printable(question.text).splitlines():
        yield f"  {line}"
    if question.not_shown:
        yield f"  not shown      {one_line(', '.join(question.not_shown))}"
    yield f"  effect         {one_line(question.effect)}"
    if question.destination is not None:
        yield f"  contract       {one_line(question.destination)}"
    yield f"  asked          {moment(question.asked_at)} ({ago(question.asked_at)})"
    if question.expires_at is not None:
        yield f"  expires        {moment(question.expires_at)} ({ago(question.expires_at)}), then rejected"
    for verb, reason in (("approve", ""), ("reject", " --reason WHY")):
        options = f"--question {question.id}{reason} --by YOU{store}"
        yield f"    {effect_command(verb, question.run_id, question.effect_key, options)}"
