"""Formats an approval question, with ready-to-paste commands that answer it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.printable import ago, effect_command, moment, one_line, printable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.model import QuestionRecord


def question_lines(question: QuestionRecord, store: str) -> Iterator[str]:
    """Yield the question's text, details and answer commands. ``store`` is their ``--store`` option."""
    yield f"TO APPROVE  {one_line(question.effect_key)}"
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
    yield _command("approve", question, f"--by YOU{store}")
    yield _command("reject", question, f"--reason WHY --by YOU{store}")


def _command(verb: str, question: QuestionRecord, options: str) -> str:
    options = f"--question {question.id} {options}"
    return f"    {effect_command(verb, question.run_id, question.effect_key, options)}"
