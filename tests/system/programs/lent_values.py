"""The values that calls lend to a task with ``ignore=``."""

from __future__ import annotations

from system.programs.tree import Call, Program, Send, Task, find

GOOD_CARDS, BAD_CARDS = ("good1", "good2"), ("bad1", "bad2")
CARDS = GOOD_CARDS + BAD_CARDS
TOKEN = "-card-token"
"""Follows a card's name in an argument. The destination's errors have only the name."""
PASSWORD = "lent-password"


def is_bad(card: str) -> bool:
    return card in BAD_CARDS


def card_of(token: str) -> str:
    return token.removesuffix(TOKEN)


def arguments_of(call: Call) -> dict[str, object]:
    tokens = [card + TOKEN for card in call.cards]
    password = f"{PASSWORD}-{len(tokens)}-{call.flag}"  # It may change while the first card stays.
    return {"cards": tokens, "card": tokens[0], "flag": call.flag, "password": password}


def later_calls(program: Program) -> list[Call]:
    """What may finish the run: each good card and each earlier list of cards, with either flag."""
    lists = dict.fromkeys([*((card,) for card in GOOD_CARDS), *(call.cards for call in program.calls)])
    return [Call(cards, flag) for cards in lists for flag in (False, True)]


def nth_call(program: Program, number: int) -> Call:
    if number < len(program.calls):
        return program.calls[number]
    later = later_calls(program)
    return later[(number - len(program.calls)) % len(later)]


def secrets_of(program: Program) -> list[str]:
    """A card is no secret if a key holds it, or if a person must approve its payment."""
    shown = any(send.card == "in key" or (send.card and send.approval) for send in find(program, Send))
    in_run_key = any(task.card_in_key for task in find(program, Task))
    return [PASSWORD] if shown or in_run_key else [PASSWORD, TOKEN]
