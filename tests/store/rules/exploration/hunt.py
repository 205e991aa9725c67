"""Plants mutants and hunts them: which scope catches one, and by which shortest trace.

Every mutant is asked first what the scopes have asked the production code: only where it answers otherwise
can a search tell it from the rules. ``python -m store.rules.exploration.hunt 900``, in ``tests/``, hunts for
so many seconds.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from types import CodeType, FrameType
from typing import Any, NamedTuple

from store.rules.exploration.ledger import outcome_key, perform_on
from store.rules.exploration.mutable import MUTABLE
from store.rules.exploration.mutants import Mutant, mutants_of, name_of
from store.rules.exploration.scopes import DEFAULT, OPEN, QUICK
from store.rules.exploration.search import Search
from store.rules.exploration.survivors import why_it_survives

CONFUSED = "the production code raises"
FAR = 4_000
"""How many states of a scope are searched for a planted fault, the nearest first."""
_ASKED = 500
"""As many are visited to know what is asked of the production code, ..."""
_MOST = 60
"""... and so many questions are kept for each function and scope."""
_TO_THE_END = (
    "look-up",
    "hold, a person",
    "hold, operators",
    "resend with a key that is forgotten",
    "an approval",
    "a deadline",
)
"""The scopes of the suite in which a mutant is searched for at last, wherever it answers otherwise."""
_HANGS = 20.0
"""Seconds of processor time after which a search is taken to go on for ever."""


class Caught(NamedTuple):
    """How a mutant was caught."""

    scope: str
    promise: str
    trace: tuple[str, ...]


def all_mutants(modules: tuple[str, ...] = ()) -> Iterator[Mutant]:
    for function in MUTABLE:
        if function.__module__.endswith(modules or ""):
            yield from mutants_of(function)


def mutants_named(names: Iterable[str]) -> dict[str, Mutant]:
    """The mutants of these names; compiling all the others would take longer than catching these."""
    wanted = set(names)
    functions = [f for f in MUTABLE if any(name.startswith(f"{name_of(f)}:") for name in wanted)]
    return {mutant.name: mutant for function in functions for mutant in mutants_of(function, wanted)}


def caught_in(mutant: Mutant, scope: str, *, most_states: int = FAR, progress: bool = False) -> Caught | None:
    """Look for a trace that tells the mutant from the rules; None if it survives."""
    return _caught_by(mutant, scope, Search(QUICK[scope], most_states=most_states, progress=progress))


def _caught_by(mutant: Mutant, scope: str, search: Search, known: set[str] | None = None) -> Caught | None:
    """``known``: the windows that are open without the mutant, where another one tells it from the rules."""
    try:
        with mutant.planted(), _in_time():
            found = search.run()
    except Exception as error:  # a mutant may break anything
        return Caught(scope, f"{CONFUSED}: {type(error).__name__}: {error}"[:160], ())
    broken = found.broken or ("" if known is None else "; ".join(found.windows - known))
    return Caught(scope, broken, tuple(move.text for move in found.trace)) if broken else None


@contextlib.contextmanager
def _in_time() -> Iterator[None]:
    def stop(*_: Any) -> None:
        raise TimeoutError("it goes on for ever")

    before = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, _HANGS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


# --- what the scopes ask of the production code ----------------------------------------------------

Asked = dict["CodeType", "list[tuple[Callable[[], Any], Any]]"]


@cache
def asked_by(scope: str) -> Asked:
    """The questions of a scope, each with its answer, by the functions that take part in it."""
    search = Search(QUICK[scope], most_states=_ASKED)
    search.run()
    ledger, owners = search.game.ledger, search.game.owners
    questions: list[Callable[[], Any]] = [
        partial(_applied, ledger.rows.things[rows], ledger.commands.things[command])
        for rows, command in list(ledger.known)
    ]
    for owner, event in list(owners.known):
        state = owners.states.things[owner]
        questions.append(partial(owners.told, state.snapshot, (*state.history, event)))
    for rows, dead in list(owners.takeovers):
        questions.append(partial(_taken_over, owners, ledger.rows.things[rows], dead))
    undo_runs = search.game.undo_runs
    questions += [partial(undo_runs.execute, ledger.rows.things[rows]) for rows in undo_runs.known]
    found: Asked = defaultdict(list)
    for question in questions:
        codes: set[CodeType] = set()
        answer = _noting(codes, question)
        for code in codes:
            if len(found[code]) < _MOST:
                found[code].append((question, answer))
    return found


def _applied(rows: Any, command: Any) -> Any:
    after, outcome = perform_on(rows, command)
    return after, outcome_key(outcome)


def _taken_over(owners: Any, rows: Any, dead: frozenset[str]) -> int:
    """The command's number, because the id of the run that it creates differs each time."""
    return owners.ledger.command(owners.taken_over(rows, dead))


def _noting(codes: set[CodeType], question: Callable[[], Any]) -> Any:
    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call":
            codes.add(frame.f_code)

    sys.setprofile(note)
    try:
        return question()
    finally:
        sys.setprofile(None)


def _answers_otherwise(mutant: Mutant, scope: str) -> bool:
    questions = asked_by(scope).get(mutant.function.__code__, ())
    with mutant.planted():
        for question, answer in questions:
            try:
                with _in_time():
                    if question() != answer:
                        return True
            except Exception:  # a mutant may break anything
                return True
    return False


def hunt(mutant: Mutant) -> Caught | bool:
    """How it is caught; else whether it has answered anything otherwise, and so may break a promise."""
    scopes = []
    for scope in QUICK:
        if _answers_otherwise(mutant, scope):
            if caught := caught_in(mutant, scope, most_states=FAR // 10):
                return caught
            scopes.append(scope)
    for progress, states in ((True, FAR // 10), (False, FAR)):
        for scope in scopes:
            if caught := caught_in(mutant, scope, most_states=states, progress=progress):
                return caught
    for scope in _TO_THE_END if scopes else ():
        if caught := _caught_by(mutant, scope, Search(DEFAULT[scope]), OPEN.get(scope, set())):
            return caught
    return bool(scopes)


def main(seconds: float, *modules: str) -> None:
    """Hunt the mutants of these modules, or all, and print what became of each."""
    end, mutants = time.monotonic() + seconds, list(all_mutants(modules))
    print(f"{len(mutants)} mutants", flush=True)
    for mutant in mutants:
        name = f"{mutant.name}\t{mutant.change}"
        if time.monotonic() > end:
            print(f"not hunted\t{name}")
            continue
        match hunt(mutant):
            case Caught(scope, promise, trace):
                print(f"caught\t{scope}\t{name}\t{promise}\t{len(trace)}", flush=True)
            case differs:
                why = (
                    why_it_survives(mutant.function.__qualname__) or "nobody knows why: a promise is missing"
                )
                print(f"survives\t{name}\t{why}" if differs else f"the same\t{name}", flush=True)


if __name__ == "__main__":
    main(float(sys.argv[1]), *sys.argv[2:])
