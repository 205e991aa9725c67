"""What must hold in every state: whoever owns nothing is refused, and some end is near without a person
unless one is needed.

Each question depends on few parts of a world and is asked once for those parts.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from store.rules.exploration.ledger import BY_OPERATOR, IDENTITY, KEY, RUN, claim_by, owner_name
from store.rules.exploration.owners import AS_BEFORE, OTHERWISE, SETTLE, SIGNAL
from store.rules.exploration.safety import was_refused
from store.rules.exploration.undo_runs import keys_undone
from store.rules.exploration.world import (
    ACCEPTED,
    ANSWERED,
    BROKEN,
    FLYING,
    MADE,
    OVER,
    READY,
    VANISHED,
    Facts,
    Game,
    World,
)

from effectlog._base.model import AttemptOutcome, EffectState, MarkKind, Policy, RunState
from effectlog._core.attempt.stop import Over
from effectlog.store import commands as c
from effectlog.store.rows import NewRun
from effectlog.store.rules.approvals import id_of, question_of

_STEPS = 80
_LOOKS = 6
_CHILD = ("task:child", "child key")


class Probes:
    """The questions asked of every world of one game."""

    def __init__(self, game: Game, *, progress: bool) -> None:
        self._progress = progress
        self._game = game
        self._fences: dict[Any, str] = {}
        self._ends: dict[Any, str] = {}
        self._rests: dict[Any, str] = {}
        self._undos: dict[int, str] = {}
        self._impatient = False
        """Every caller is cancelled at once, because something beside it fails each time."""

    def broken(self, world: World) -> str:
        """The promise that does not hold here; empty if all do."""
        if world.said in BROKEN:
            return world.said
        key = (world.rows, world.holder)
        found = self._fences.get(key)
        if found is None:
            found = self._fences[key] = self._who_owns_nothing_is_refused(world) or self._closing(world)
        if not found and self._game.scope.case.undo:
            found = self._what_happened_is_undone(world)
        if not found and (idle := self._at_rest(world)):
            found = self._rests.get(idle)
            if found is None:
                found = self._rests[idle] = self._who_rests_is_freed(world)
        if found or not self._progress:
            return found or self._requests_are_counted(world)
        ends = (world.rows, world.dead, world.accepted, world.horizon)
        found = self._ends.get(ends)
        if found is None:
            found = self._an_end_is_near(world)
            # A look-up that is never left the time to answer is a person's after a day.
            if not found and self._game.scope.case.beside and self._game.scope.case.policy != "look-up":
                self._impatient = True
                found = self._an_end_is_near(world)
                self._impatient = False
            self._ends[ends] = found
        return found or self._requests_are_counted(world)

    def _requests_are_counted(self, world: World) -> str:
        facts = self._game.fact(world.rows)
        made = sum(request.status in MADE for request in world.requests)
        if facts.run is not None and made and facts.requests < made:
            return "the store counts fewer requests than were made"
        return ""

    def _closing(self, world: World) -> str:
        """An operator closes the failure of the last attempt, or of the one before it."""
        game = self._game
        if game.fact(world.rows).run is None:
            return ""
        last = game.ledger.rows.things[world.rows].row().attempt
        commands = (c.CancelRun(RUN, failed_in=attempt) for attempt in (last, last - 1))
        return next(filter(None, (game.apply(world, game.command(one))[2] for one in commands)), "")

    def _outcome(self, world: World, command: Any) -> Any:
        ledger = self._game.ledger
        _, outcome = ledger.apply(world.rows, ledger.command(command))
        return ledger.outcomes.things[outcome]

    def _who_owns_nothing_is_refused(self, world: World) -> str:
        game = self._game
        facts = game.fact(world.rows)
        created = self._outcome(world, _creation(IDENTITY, RUN, None))
        is_taken = facts.run is not None or game.ledger.rows.things[world.rows].kept_key is not None
        if created[0] != "created" or created[2] is is_taken:
            return "the same enqueue makes a second run, or none after a purge"
        if facts.run is None:
            sent = self._outcome(world, _signal("first"))
            return "" if sent[:2] == ("refused", c.Refusal.NOT_FOUND) else "a signal is kept for no run"
        rows, case = game.ledger.rows.things[world.rows], game.scope.case
        has_child = len(rows.children) > 1
        if rows.row().state is RunState.FAILED and not case.undo and has_child != case.on_dead:
            return "a dead letter lacks the on_dead run that its task declares, or has one that it doesn't"
        for number in range(1, facts.attempt + 1):
            fence = c.Fence(RUN, number)
            owns = number == world.holder
            owner = owner_name(world.actors[number - 1].process)
            for command, accepted in (
                (c.Renew(owner, 1.0, (fence,)), ("renewed", False, facts.cancelling)),
                (c.MarkReleasing(fence), ("Done",)),
                (c.NoteTrace(fence, "trace"), ("Done",)),
                (_creation(_CHILD, "child", fence), ("created",)),
                (c.EndAttempt(fence, AttemptOutcome.ERROR, RunState.PENDING), ("moved",)),
                (c.Mark(RUN, MarkKind.FACT, "probe", value=b"1", fence=fence), ("mark",)),
            ):
                begins_anew = isinstance(command, c.Mark | c.CreateRuns)
                outcome = self._outcome(world, command)
                if (outcome[: len(accepted)] == accepted) != (
                    owns and not (begins_anew and facts.cancelling)
                ):
                    return f"{type(command).__name__} of attempt {number} is answered as if it owned the run, or did not"
        lapsed = c.EndAttempt(
            c.Fence(RUN, facts.attempt), AttemptOutcome.EXPIRED, RunState.PENDING, guard=c.Guard.LAPSED
        )
        if (self._outcome(world, lapsed)[0] == "moved") != (facts.running and not world.holder):
            return "a live attempt was ended by others, or a lapsed one can't be"
        if world.holder and self._outcome(world, c.RetryRun(RUN))[0] == "moved":
            return "a live owner's run is retried without force"
        if self._outcome(world, claim_by(9))[1] and not (facts.pending and facts.due):
            return "a run that is not due was claimed"
        if broken := self._signals_are_told_apart(world) or self._answers_are_told_apart(world):
            return broken
        child = _creation(_CHILD, "child", None)
        after, _ = game.ledger.apply(world.rows, game.ledger.command(child))
        outcome = game.ledger.outcomes.things[game.ledger.apply(after, game.ledger.command(child))[1]]
        return "" if outcome[0] == "created" and not outcome[2] else "one key made two runs"

    def _signals_are_told_apart(self, world: World) -> str:
        """What a second sender is told: the same again is the same, and another value is refused.

        Nobody waits for this one, so it wakes nobody.
        """
        ledger = self._game.ledger
        after, outcome = ledger.apply(world.rows, ledger.command(_signal("first")))
        before, stored = ledger.rows.things[world.rows], ledger.rows.things[after]
        if before.row().waiting != stored.row().waiting:
            return "a run was woken by a signal that it does not wait for"
        succeeded = self._game.ledger.rows.things[world.rows].row().state is RunState.SUCCEEDED
        if (ledger.outcomes.things[outcome][0] == "mark") == succeeded:
            return "a signal is kept for a run that has succeeded, or for no other"
        if succeeded:
            return ""
        later = ledger.rows.number(stored._replace(now=stored.now + 0.25))
        again, other = (
            ledger.outcomes.things[ledger.apply(later, ledger.command(_signal(value)))[1]]
            for value in ("first", "second")
        )
        if again[0] != "mark" or other[:2] != ("refused", c.Refusal.CONFLICT) or other[4] != again[1]:
            return "the same signal is refused, or another value is not"
        return ""

    def _answers_are_told_apart(self, world: World) -> str:
        """The same answer again is the same; another one is refused, and so is the same by somebody else."""
        ledger, facts = self._game.ledger, self._game.fact(world.rows)
        asked = facts.open_question
        if asked is None or facts.ended:
            return ""
        yes = c.AnswerQuestion(RUN, KEY, approved=True, by="ann", question=id_of(asked))
        after, outcome = ledger.apply(world.rows, ledger.command(yes))
        if ledger.outcomes.things[outcome][0] != "mark":
            return "an open question takes no answer"
        for command, taken in (
            (yes, True),
            (replace(yes, approved=False), False),
            (replace(yes, by="bob"), False),
        ):
            twice, outcome = ledger.apply(after, ledger.command(command))
            told = ledger.outcomes.things[outcome]
            if twice != after or (told[0] == "mark") != taken:
                return "the same answer is refused, or another one is not"
            if not taken and (told[4] is None or told[4].kind is not MarkKind.ANSWER):
                return "who is refused is not told which answer stands"
        return ""

    # --- undo -----------------------------------------------------------------------------------

    def _what_happened_is_undone(self, world: World) -> str:
        """Compare what the undo has done, or would do now, with what the destination has accepted."""
        game = self._game
        found = self._undos.get(world.rows)
        if found is None:
            found = self._undos[world.rows] = self._the_undo_is_ready(world)
        rows = game.ledger.rows.things[world.rows]
        if found or not rows.undos:
            return found
        if not rows.being_undone:
            return game.check_undone(world, keys_undone(rows.undos[0].result))
        done = game.undo_runs.executed(world.rows)
        return done.broken or game.check_undone(world, done.requests)

    def _the_undo_is_ready(self, world: World) -> str:
        game = self._game
        rows, facts = game.ledger.rows.things[world.rows], game.fact(world.rows)
        if facts.run is None:
            return ""
        if (facts.effect is None) != (facts.cents is None):
            return "an effect was started without the arguments of its undo, or they are stored for none"
        if game.scope.case.undoes and rows.row().state is RunState.FAILED and not rows.undos:
            return "a run that is to be undone has failed, and its undo has not begun"
        if not rows.undos:
            return ""
        for command in (c.RetryRun(RUN), c.RetryRun(RUN, force=True), c.CancelRun(RUN), claim_by(9)):
            if broken := game.apply(world, game.command(command))[2]:
                return broken
        if rows.being_undone:
            return ""
        reported = facts.effect is EffectState.FAILED and rows.effect().late_attempt is not None
        missed = (facts.effect is EffectState.COMPLETED or reported) and not keys_undone(rows.undos[0].result)
        if missed != game.undo_runs.asks_for_a_person(rows):
            return "a success that was recorded after the undo is not shown, or a person is asked for nothing"
        return ""

    # --- calls at rest --------------------------------------------------------------------------

    def _at_rest(self, world: World) -> Any:
        """The rows and the owner whose call rests beside others; None without one."""
        actor = world.actors[world.holder - 1] if world.holder else None
        if actor is None or actor.owner == OVER or actor.queue:
            return None
        state = self._game.owner_states[actor.owner]
        return (world.rows, actor.owner) if state.idle is not None and state.others else None

    def _who_rests_is_freed(self, world: World) -> str:
        """By its answer, though the others get on for ever; by the end of the attempt, once nothing does."""
        game, number = self._game, world.holder
        facts = game.fact(world.rows)
        state = game.owner_states[world.actors[number - 1].owner]
        if state.stop is not None or facts.cancelling:
            return ""
        answered = world
        if state.idle == facts.open_question:
            answered = game.apply(world, game.answer(state.idle, approved=True))[0]
        elif state.idle == facts.frozen:
            settled = game.command(c.SettleEffect(RUN, KEY, True, by="ann", result=b"1"))
            answered = game.apply(world, settled)[0]
        if answered is world and state.idle in (facts.open_question, facts.frozen):
            return "a call at rest can't be answered"
        freed = self._looks(answered, number, once=True)
        if freed.idle == state.idle:
            return "a call at rest overlooks its answer"
        if not isinstance(freed.stop, Over | None):
            return "an attempt ends for a call at rest that has its answer"
        alone = game.step(world, number, ("others are over",))
        if self._looks(alone, number).idle is not None:
            return "an attempt goes on, though all that is left of it rests"
        return ""

    def _looks(self, world: World, number: int, *, once: bool = False) -> Any:
        """What the owner has come to once it rests no more, or after some looks.

        ``once``: or as soon as it rests for something else.
        """
        game = self._game
        first = game.owner_states[world.actors[number - 1].owner].idle
        for _ in range(_LOOKS):
            state = game.owner_states[world.actors[number - 1].owner]
            if state.idle is None or (once and state.idle != first):
                break
            reads = state.waits_for == "readrun"
            world = game.reads_run(world, number) if reads else game.step(world, number, ("slept", 0.0))
        return state

    # --- progress -----------------------------------------------------------------------------

    def _an_end_is_near(self, world: World) -> str:
        """Everybody else stands still for ever, and one new owner does what it can."""
        game = self._game
        settled = tuple(r._replace(status=VANISHED) if r.status == FLYING else r for r in world.requests)
        world = game.apply(world._replace(requests=settled), game.has_room)[0]
        if game.ledger.rows.things[world.rows].stop == BY_OPERATOR:
            world = game.apply(world, game.resume)[0]
        others, had_ended = len(world.actors), game.fact(world.rows).ended
        for _ in range(_STEPS):
            facts = game.fact(world.rows)
            if facts.ended:
                return "" if had_ended else self._a_good_end(world, others)
            if facts.pending or facts.running:
                after = self._next(world, others)
                if after is None:
                    return "a run waits for something that can't come"
                world = after
                continue
            if facts.open_question is not None:
                answered = game.apply(world, game.answer(facts.open_question, approved=True))[0]
                if answered is world:
                    return "a run is held for a question that nobody can answer"
                world = answered
                continue
            return self._a_person_is_needed(world, asked_before=len(world.actors) == others)
        return "a run goes on for ever"

    def _a_good_end(self, world: World, others: int) -> str:
        """One owner whom nobody disturbs, whose destination answers and whom a person says yes, succeeds."""
        rows = self._game.ledger.rows.things[world.rows]
        run, effect = rows.row(), rows.effect()
        if rows.stop and rows.limited:
            return "an outage goes on after its probe was answered"
        if run.state is not RunState.FAILED or run.attempt <= others or self._impatient:
            return ""
        if (effect and effect.final) or was_refused(rows) or "fail" in self._game.scope.case.body:
            return ""
        return "an owner whom nothing disturbs fails its run"

    def _a_person_is_needed(self, world: World, *, asked_before: bool) -> str:
        case = self._game.scope.case
        held = self._game.ledger.rows.things[world.rows].effect()
        alive = held is not None and any(
            world.actors[n - 1].process not in world.dead for n in held.executing if n <= len(world.actors)
        )
        decided = self._outcome(
            world, c.SettleEffect(RUN, KEY, True, by="ann", result=b"1", dead_owners=frozenset())
        )
        if decided[0] != "effect":
            return "a run is held, and nobody can decide"
        if held is not None and held.policy is Policy.HOLD and (case.policy == Policy.HOLD or case.undoes):
            return ""
        if case.policy == Policy.LOOK_UP and (alive or asked_before):
            return ""
        if world.horizon:
            return ""
        return "a run waits for a person, though its policy and its contract ask for none"

    def _next(self, world: World, others: int) -> World | None:
        game = self._game
        facts = game.fact(world.rows)
        if facts.pending:
            if facts.waiting and not facts.due:
                return self._over(world, facts)
            if not facts.due:
                return game.apply(world, game.due)[0]
            claimed = [move.after for move in game.claims_by(world, facts, [len(world.actors) + 50])]
            return claimed[0] if claimed else None
        if facts.attempt <= others:
            if world.holder:
                return game.lapses(world).after
            dead = frozenset(map(owner_name, world.dead))
            after = game.apply(world, game.owners.takeover(world.rows, dead))[0]
            return None if after is world else after
        return self._drive(world, len(world.actors))

    def _over(self, world: World, facts: Facts) -> World | None:
        """What a parked run waits for comes: its time, or else a signal."""
        game = self._game
        if facts.timers:
            return game.apply(world, game.later)[0]
        sent = game.command(c.Mark(RUN, MarkKind.SIGNAL, SIGNAL, value=b'"late"', by="bob"))
        after = game.apply(world, sent)[0]
        return None if after is world else after

    def _drive(self, world: World, number: int) -> World | None:
        """The next thing that happens to the one owner that goes on."""
        game = self._game
        actor = world.actors[number - 1]
        if self._impatient and (left := game.caller_leaves(world, number)) is not None:
            return left.after
        if actor.queue:
            command, kind = actor.queue[0]
            if kind == ANSWERED:
                after = game.put(world, number, actor._replace(queue=actor.queue[1:]))
                return game.step(after, number, ("reply", game.ledger.outcomes.things[command]))
            after, outcome, _ = game.lands(world, number, command)
            return game.delivered(after, number, actor, outcome, kind)
        if actor.owner == OVER:
            return game.lapses(world).after if world.holder == number else self._taken(world)
        state = game.owner_states[actor.owner]
        match state.waits_for:
            case "sleep" if state.slept:
                return game.step(world, number, ("slept", state.slept))
            case "sleep" if state.idle is not None:
                return self._answered_in_place(world, number, state)
            case "sleep" if state.in_wait:
                over = self._over(world, game.fact(world.rows))
                return None if over is None else game.step(over, number, ("slept", 0.0))
            case "sleep":
                return game.step(world, number, ("slept", SETTLE))
            case "readrun":
                return game.reads_run(world, number)
            case "readmarks":
                return game.step(world, number, ("marks", game.ledger.rows.things[world.rows].marks))
            case "reread":
                return game.step(world, number, ("row", game.fact(world.rows).frozen))
            case "finddead":
                dead = state.asked & frozenset(map(owner_name, world.dead))
                return game.step(world, number, ("dead", dead))
            case "calllookup":
                found = sum(world.accepted) > 0
                return game.step(
                    world, number, ("answer", "applied", "v0") if found else ("answer", "not applied")
                )
            case "invoke":
                index = next(i for i, r in enumerate(world.requests) if r.attempt == number and r.waited_for)
                request = world.requests[index]
                if request.status == READY:
                    return game.leaves(world, index, request).after
                if request.status == FLYING:
                    return game.change(world, index, status=ACCEPTED)
                answered = game.change(world, index, waited_for=False)
                return game.step(answered, number, ("value", "v0"))
            case "choice":
                return game.step(world, number, ("choice", "raise"))
            case "arguments":
                return game.step(world, number, ("choice", self._as_asked(world)))
            case _:
                return None

    def _answered_in_place(self, world: World, number: int, state: Any) -> World:
        """The others get on for ever, so a call at rest has nothing to wait for but its answer."""
        game = self._game
        asked = game.fact(world.rows).open_question
        if asked is not None:
            world = game.apply(world, game.answer(asked, approved=True))[0]
        elif game.fact(world.rows).unsettled and state.others:
            return game.step(world, number, ("others are over",))
        return game.step(world, number, ("slept", 0.0))

    def _as_asked(self, world: World) -> str:
        """The code goes on calling the effect as it did when a person was asked."""
        rows = self._game.ledger.rows.things[world.rows]
        asked = rows.question() if rows.marks else None
        return OTHERWISE if asked and "[2]" in question_of(asked).text else AS_BEFORE

    def _taken(self, world: World) -> World | None:
        game = self._game
        after = game.apply(world, game.owners.takeover(world.rows, frozenset()))[0]
        return None if after is world else after


def _creation(identity: tuple[str, str], run_id: str, fence: Any) -> c.CreateRuns:
    scope, key = identity
    return c.CreateRuns((NewRun(run_id, "task", b"[]"),), scope, key, fence=fence)


def _signal(value: str) -> c.Mark:
    return c.Mark(RUN, MarkKind.SIGNAL, "probe", value=value.encode(), by="bob")
